#include "client/ctl/plan/plan_model.h"

#include "client/ctl/plan/plan_config.h"
#include "client/ctl/plan/plan_mask.h"
#include "daemon/plan/cost/cost.h"

#include <stdlib.h>
#include <string.h>

enum {
    LAYERS,
    HEADS,
    HEADS_KV,
    HEAD_DIM,
    ELEMENT_BYTES,
    MASKS,
    TOKEN_WORK,
    FLOPS,
    PAIR_SECONDS,
    BANDWIDTH,
    LATENCY,
    SWITCHES,
    LINKS,
    TRANSIENT,
    /* Only Hugging Face configurations need these. */
    HIDDEN_SIZE,
    DTYPE,
    SINGLE_LAYERS,
    MULTI_QUERY,
    FALCON_HEADS_KV,
    KEYS,
};
_Static_assert(HIDDEN_SIZE == PLAN_MODEL_KEYS, "the documented keys come first");

/* The aliases are those of transformers and diffusers. */
const struct plan_key plan_model_keys[KEYS + 1] = {
    [LAYERS] = {"layers num_hidden_layers num_layers n_layer n_layers", NULL},
    [HEADS] = {"heads num_attention_heads num_heads n_head n_heads", NULL},
    [HEADS_KV] = {"heads_kv num_key_value_heads n_kv_heads multi_query_group_num", NULL},
    [HEAD_DIM] = {"head_dim attention_head_dim kv_channels", NULL},
    [ELEMENT_BYTES] = {"element_bytes", NULL},
    [MASKS] = {"masks", NULL},
    [TOKEN_WORK] = {"token_work", NULL},
    [FLOPS] = {"flops", NULL},
    [PAIR_SECONDS] = {"pair_seconds", NULL},
    [BANDWIDTH] = {"bandwidth", NULL},
    [LATENCY] = {"latency", NULL},
    [SWITCHES] = {"switches", NULL},
    [LINKS] = {"links", NULL},
    [TRANSIENT] = {"transient", NULL},
    [HIDDEN_SIZE] = {"hidden_size n_embd d_model dim", NULL},
    [DTYPE] = {"dtype torch_dtype", NULL},
    [SINGLE_LAYERS] = {"num_single_layers", NULL},
    [MULTI_QUERY] = {"multi_query", NULL},
    [FALCON_HEADS_KV] = {"num_kv_heads", NULL}, /* may contradict num_key_value_heads */
};

/* Reads an object of the list "masks" or "links". */
static void match_item(struct plan_reader *reader, json_t *item, const struct plan_key *keys,
                       struct plan_field *fields)
{
    plan_keys_match(reader, item, keys, fields);
    plan_keys_check_spelling(reader, item, keys, fields, UINT32_MAX);
}

/* "masks": [{"layers": 28, "mask": "window:4096"}] lists layers that do not use the batch's masks.
 */
static bool read_masks(struct plan_known *ret, struct plan_reader *reader, const json_t *list,
                       struct plan_batch *batch)
{
    static const struct plan_key keys[] = {{"layers", NULL}, {"mask", NULL}, {0}};
    uint32_t layers = 0;

    if (list && (!json_is_array(list) || json_array_size(list) > SEQSYNC_SPACES_N - 2)) {
        return plan_refuse(reader, "\"masks\" must be a list of at most two objects");
    }
    for (size_t i = 0; i < json_array_size(list); i++) {
        const uint32_t space = SEQSYNC_SPACE_TOKENS_2 + (uint32_t)i;
        struct plan_field fields[2];

        match_item(reader, json_array_get(list, i), keys, fields);
        ret->layers[space] = (uint32_t)plan_count(reader, fields[0], 1, 0);
        if (ret->layers[space] == 0 || ret->layers[space] > ret->model.layers - layers) {
            return plan_refuse(
                reader, "each of \"masks\" needs \"layers\", together at most the model's %u",
                ret->model.layers);
        }
        layers += ret->layers[space];
        const char *text = json_string_value(fields[1].value);
        for (uint32_t s = 0; s < batch->count; s++) {
            const char *why =
                plan_mask_parse(text ? text : "", &batch->frames[s], &batch->masks[space][s]);
            if (why) {
                return plan_refuse(reader, "in \"masks\": %s", why);
            }
        }
    }
    ret->layers[SEQSYNC_SPACE_TOKENS] = ret->model.layers - layers;
    ret->layers[SEQSYNC_SPACE_CONTEXT] = ret->model.layers;
    return true;
}

/* "links": [{"nodes": [0, 2], "bandwidth": 1e8, "latency": 1e-3}] overrides both directions. */
static bool read_links(struct plan_known *ret, struct plan_reader *reader, const json_t *list,
                       uint32_t nodes)
{
    static const struct plan_key keys[] = {
        {"nodes", NULL}, {"bandwidth", NULL}, {"latency", NULL}, {0}};
    const size_t pairs = (size_t)nodes * nodes;

    if (!json_is_array(list) || ret->model.bandwidth <= 0) {
        return plan_refuse(reader,
                           "\"links\" must be a list, and needs \"bandwidth\" for the other links");
    }
    ret->model.bandwidths = ret->bandwidths = calloc(pairs, sizeof(*ret->bandwidths));
    ret->model.latencies = ret->latencies = calloc(pairs, sizeof(*ret->latencies));
    if (!ret->bandwidths || !ret->latencies) {
        return plan_refuse(reader, "out of memory for \"links\"");
    }
    for (size_t i = 0; i < pairs; i++) {
        ret->bandwidths[i] = ret->model.bandwidth;
        ret->latencies[i] = ret->model.latency;
    }
    for (size_t i = 0; i < json_array_size(list); i++) {
        struct plan_field fields[3];
        int64_t from;
        int64_t to;

        match_item(reader, json_array_get(list, i), keys, fields);
        const json_t *ends = fields[0].value;
        if (json_array_size(ends) != 2 || !plan_whole(json_array_get(ends, 0), &from) ||
            !plan_whole(json_array_get(ends, 1), &to) || from < 0 || from >= nodes || to < 0 ||
            to >= nodes || from == to) {
            return plan_refuse(reader, "\"nodes\" of a link must be two different nodes, 0 to %u",
                               nodes - 1);
        }
        if (!fields[1].name && !fields[2].name && json_object_size(json_array_get(list, i)) > 1) {
            return plan_refuse(reader, "a link needs \"bandwidth\" or \"latency\"");
        }
        const size_t there = (size_t)to * nodes + (size_t)from;
        const size_t back = (size_t)from * nodes + (size_t)to;
        ret->bandwidths[there] = ret->bandwidths[back] =
            plan_number(reader, fields[1], ret->model.bandwidth);
        ret->latencies[there] = ret->latencies[back] =
            plan_number(reader, fields[2], ret->model.latency);
    }
    return true;
}

static uint32_t dtype_bytes(struct plan_reader *reader, const json_t *dtype)
{
    const char *name = json_is_string(dtype) ? json_string_value(dtype) : "";

    name += strncmp(name, "torch.", 6) == 0 ? 6 : 0;
    if (plan_name_is(name, "bfloat16 float16 bf16 fp16")) {
        return 2;
    }
    if (dtype && !plan_name_is(name, "float32 fp32")) {
        plan_refuse(reader, "the dtype \"%.48s\" is not known: add \"element_bytes\"", name);
    }
    return cost_model_default.element_bytes;
}

static uint32_t count_of(struct plan_reader *reader, struct plan_field field, uint32_t otherwise)
{
    return (uint32_t)plan_count(reader, field, 1, otherwise);
}

static void read_shape(struct plan_model *model, struct plan_reader *reader, const json_t *object,
                       const struct plan_field *fields)
{
    model->layers = count_of(reader, fields[LAYERS], model->layers) +
                    (uint32_t)plan_count(reader, fields[SINGLE_LAYERS], 0, 0);
    model->heads = count_of(reader, fields[HEADS], model->heads);
    model->heads_kv =
        count_of(reader, fields[HEADS_KV], count_of(reader, fields[FALCON_HEADS_KV], model->heads));
    /* Falcon's new architecture ignores multi_query. */
    if (plan_flag(reader, fields[MULTI_QUERY], false) &&
        !json_is_true(json_object_get(object, "new_decoder_architecture"))) {
        model->heads_kv = 1;
    }
    model->head_dim = count_of(reader, fields[HEAD_DIM], model->head_dim);
    if (!fields[HEAD_DIM].value && fields[HIDDEN_SIZE].value) {
        const uint32_t hidden = count_of(reader, fields[HIDDEN_SIZE], 0);
        model->head_dim = hidden / model->heads;
        if (!fields[HEADS].value || hidden % model->heads != 0) {
            plan_refuse(reader, "\"%s\" needs \"heads\" that divide it, or \"head_dim\"",
                        fields[HIDDEN_SIZE].name);
        }
    }
    model->element_bytes = fields[ELEMENT_BYTES].value ? count_of(reader, fields[ELEMENT_BYTES], 1)
                                                       : dtype_bytes(reader, fields[DTYPE].value);
}

static void read_costs(struct plan_known *ret, struct plan_reader *reader,
                       const struct plan_field *fields)
{
    struct plan_model *model = &ret->model;
    /* A pair costs 4 operations an element of a head, and 3.5 times that with the backward pass. */
    const double operations = 3.5 * 4 * model->heads * model->head_dim;
    const double flops = plan_number(reader, fields[FLOPS], PLAN_ASSUMED_FLOPS);

    if (flops <= 0) {
        plan_refuse(reader, "its flops are not positive");
        return;
    }
    model->pair_seconds = plan_number(reader, fields[PAIR_SECONDS], operations / flops);
    ret->has_flops = fields[FLOPS].value || fields[PAIR_SECONDS].value;
    model->bandwidth = plan_number(reader, fields[BANDWIDTH], 0);
    model->latency = plan_number(reader, fields[LATENCY], 0);
    model->switches = (uint32_t)plan_count(reader, fields[SWITCHES], 0, 0);
    model->transient = plan_flag(reader, fields[TRANSIENT], false);
    ret->token_work = plan_count(reader, fields[TOKEN_WORK], 0, 0);
}

static bool is_hugging_face(const json_t *root)
{
    return plan_config_has(root, "model_type") || plan_config_has(root, "_class_name") ||
           plan_config_has(root, "text_config") || plan_config_has(root, "num_hidden_layers") ||
           plan_config_has(root, "num_attention_heads");
}

/* transformers leaves out values that equal a model's defaults, which are not ours. */
static void check_hugging_face(struct plan_reader *reader, const struct plan_field *fields)
{
    if (!fields[LAYERS].value || !fields[HEADS].value ||
        !(fields[HEAD_DIM].value || fields[HIDDEN_SIZE].value)) {
        plan_refuse(reader, "a Hugging Face configuration needs \"num_hidden_layers\", "
                            "\"num_attention_heads\", and \"head_dim\" or \"hidden_size\"");
    }
}

/* Reads "masks", or else makes that list from the @layers of a configuration. */
static void read_windows(struct plan_known *ret, struct plan_reader *reader, const json_t *list,
                         struct plan_config layers, struct plan_batch *batch)
{
    if (layers.sliding == 0) {
        read_masks(ret, reader, list, batch);
        return;
    }
    json_t *made = json_pack("[{s:i, s:o}]", "layers", (int)layers.sliding, "mask",
                             json_sprintf("window:%lld", (long long)layers.window));
    if (made) {
        read_masks(ret, reader, made, batch);
    } else {
        plan_refuse(reader, "out of memory for its windows");
    }
    json_decref(made);
}

static void read_model(struct plan_known *ret, struct plan_reader *reader, json_t *root,
                       const struct ctl *ctl, struct plan_batch *batch)
{
    const bool is_config = is_hugging_face(root);
    const struct plan_model *model = &ret->model;
    struct plan_field fields[KEYS];

    /* A multimodal model has its language model there. */
    json_t *language = json_incref(json_object_get(root, "text_config"));
    for (void *at = json_object_iter(language); at; at = json_object_iter_next(language, at)) {
        if (!json_is_null(json_object_iter_value(at))) {
            json_object_set(root, json_object_iter_key(at), json_object_iter_value(at));
        }
    }
    json_decref(language);

    plan_keys_match(reader, root, plan_model_keys, fields);
    /* A configuration has many keys about layers and masks that are no misspellings. */
    plan_keys_check_spelling(reader, root, plan_model_keys, fields,
                             PLAN_KEY(PLAN_MODEL_KEYS) - PLAN_KEY(is_config ? TOKEN_WORK : LAYERS));
    struct plan_config layers = {};
    read_shape(&ret->model, reader, root, fields);
    if (is_config) {
        check_hugging_face(reader, fields);
        layers = plan_config_read(reader, root, model->layers, fields[MASKS].name != NULL);
        ret->model.layers = layers.attention;
    }
    read_costs(ret, reader, fields);
    read_windows(ret, reader, fields[MASKS].value, layers, batch);
    if (fields[LINKS].value) {
        read_links(ret, reader, fields[LINKS].value, plan_node_count(ctl));
    }
    bool has_key = json_object_size(root) == 0;
    for (int i = 0; i < KEYS; i++) {
        has_key = has_key || fields[i].name;
    }
    if (!has_key) {
        plan_refuse(reader, "it has none of a model's keys, such as \"layers\" or \"heads\"");
    }
    if (plan_is_refused(reader)) {
        return;
    }
    if (!is_config) {
        plan_reader_note_ignored(reader, ctl);
        return;
    }
    error_note(ctl, "note",
               "%s: read as layers %u, heads %u, heads_kv %u, head_dim %u, element_bytes %u; "
               "Hugging Face's other keys are ignored, and the batch or --mask sets the mask",
               reader->path, model->layers, model->heads, model->heads_kv, model->head_dim,
               model->element_bytes);
    if (layers.sliding > 0) {
        error_note(ctl, "note", "%s: %u of these layers have the mask window:%lld", reader->path,
                   layers.sliding, (long long)layers.window);
    }
}

int plan_model_read(struct plan_known *ret, const struct ctl *ctl, struct plan_batch *batch,
                    struct error *error)
{
    struct plan_reader reader;
    int status = plan_reader_open(&reader, ctl->plan.model, "MODEL", error);

    if (status == EX_OK) {
        json_t *root = plan_reader_next_json(&reader);
        json_t *second = root ? plan_reader_next_json(&reader) : NULL;

        if (!root) {
            plan_refuse(&reader, "the file has no JSON object");
        } else if (second) {
            plan_refuse(&reader, "a second JSON object begins on line %u",
                        reader.cursor.record_line);
        } else {
            read_model(ret, &reader, root, ctl, batch);
        }
        json_decref(root);
        json_decref(second);
    }
    if (plan_is_refused(&reader)) {
        error_set(error, EX_DATAERR, "MODEL", "%s is not a model", reader.path);
        status = error_cause(error, "%s", reader.why);
    }
    ret->has_model = true;
    plan_reader_close(&reader);
    return status;
}
