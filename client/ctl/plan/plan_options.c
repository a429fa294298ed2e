/* The options and the help of `seqctl plan`. */
#include "client/ctl/plan/plan.h"

#include <seqsync/types.h>
#include <stddef.h>

#define AT(field) offsetof(struct ctl, field)

const struct option_entry plan_options[] = {
    {.name = "batch",
     .letter = 'b',
     .kind = OPTION_TEXT,
     .argument = "FILE",
     .help = "the batch (required); - reads standard input",
     .offset = AT(plan.batch),
     .complete = COMPLETE_FILE},
    {.name = "ranks",
     .letter = 'r',
     .kind = OPTION_COUNT,
     .argument = "P",
     .help = "number of ranks (required)",
     .offset = AT(plan.ranks),
     .least = 1,
     .most = SEQSYNC_RANKS_MAX},
    {.name = "nodes",
     .letter = 'n',
     .kind = OPTION_COUNT,
     .argument = "N",
     .help = "number of nodes (default: one per 8 ranks)",
     .offset = AT(plan.nodes),
     .least = 1,
     .most = SEQSYNC_NODES_MAX},
    {.name = "mask",
     .letter = 'm',
     .kind = OPTION_TEXT,
     .argument = "M",
     .help = "mask for sequences that do not specify one (default: full)",
     .offset = AT(plan.mask)},
    {.name = "compression",
     .kind = OPTION_TEXT,
     .argument = "T,H,W",
     .help = "video sizes are pixels: VAE compression x patch size, such as 4,16,16",
     .offset = AT(plan.compression)},
    {.name = "speeds",
     .kind = OPTION_TEXT,
     .argument = "LIST",
     .help = "relative rank speeds, such as 1,0.6",
     .offset = AT(plan.speeds)},
    {.name = "memory",
     .kind = OPTION_TEXT,
     .argument = "LIST",
     .help = "memory per rank for K/V and their gradients, such as 8GiB,4GiB",
     .offset = AT(plan.memory)},
    {.name = "model",
     .kind = OPTION_TEXT,
     .argument = "FILE",
     .help = "model and hardware as JSON, or a Hugging Face config.json",
     .offset = AT(plan.model),
     .complete = COMPLETE_FILE},
    {.name = "place",
     .kind = OPTION_TEXT,
     .argument = "HOW",
     .help = "auto (default), contiguous, zigzag, searched, whole or groups-of-4",
     .offset = AT(plan.place),
     .complete = COMPLETE_WORDS,
     .words = "auto contiguous zigzag searched whole groups-of-4"},
    {.name = "split",
     .kind = OPTION_TEXT,
     .argument = "HOW",
     .help = "auto (default), keys (ring), heads (Ulysses) or queries (pass-Q)",
     .offset = AT(plan.split),
     .complete = COMPLETE_WORDS,
     .words = "auto keys heads queries"},
    {.name = "replicated",
     .kind = OPTION_FLAG,
     .help = "replicate the cross-attention context instead of sharding it",
     .offset = AT(plan.replicated)},
    {.name = "refine",
     .kind = OPTION_FLAG,
     .help = "search longer for a better placement",
     .offset = AT(plan.refine)},
    {.name = "image",
     .letter = 'i',
     .kind = OPTION_TEXT,
     .argument = "FILE",
     .help = "draw the mask, coloured by rank, to a .png or .svg file",
     .offset = AT(plan.image),
     .complete = COMPLETE_FILE},
    {0},
};

const char plan_detail[] =
    "The batch has one sequence per line, with the optional keys \"mask\" and \"context\":\n"
    "  {\"tokens\":N}\n"
    "  {\"frames\":T, \"height\":H, \"width\":W, \"text\":L}\n"
    "It may also be a JSON array, or CSV with these keys as its header. Sizes count tokens.\n"
    "With --compression they count frames and pixels, as in Open-Sora's CSV files.\n"
    "\n"
    "A mask is full, causal, window:L[,R], prefix:N, blocks:N[,P], frames or spatial. In the\n"
    "batch it may also be a list of rectangles [first query, query end, first key, key end].\n"
    "A rectangle may end in \"causal\", or in the lowest and highest key - query (or null).\n"
    "A LIST is repeated if there are more ranks than values.\n"
    "\n"
    "Keys of the model file (all optional; see seqctl(1) for the defaults):\n"
    "  layers, heads, heads_kv, head_dim, element_bytes\n"
    "  transient              true if K/V are released after each pass, as in PyTorch\n"
    "  token_work             non-attention work per token, in query-key pairs\n"
    "  flops or pair_seconds  speed of the fastest rank\n"
    "  bandwidth, latency     of the network, in bytes per second and seconds\n"
    "  switches               changes between spatial and temporal layers per forward pass\n"
    "  masks                  layers with another mask: [{\"layers\":N, \"mask\":M}]\n"
    "  links                  per link: [{\"nodes\":[A,B], \"bandwidth\":X, \"latency\":Y}]\n";
