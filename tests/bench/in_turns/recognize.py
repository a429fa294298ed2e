"""A plain DDP script with a small speech recognizer, which runs the phases that job.py asks for.

It does not mention seqsync.
"""

import sys
import time
from multiprocessing.connection import Client

import torch
import torch.distributed as dist
from torch import nn

WIDTH = 128
WORDS = 50
LONG_FRAMES = 6000
SHORT_FRAMES = 1500  # but more than seqsync takes for a prompt
TEXT_TOKENS = 24


class Recognizer(nn.Module):
    def __init__(self):
        super().__init__()
        sizes = dict(d_model=WIDTH, nhead=2, dim_feedforward=4 * WIDTH, dropout=0, batch_first=True)
        self.first = nn.Linear(8, WIDTH)
        self.embed = nn.Embedding(WORDS, WIDTH)
        self.encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(**sizes), 2)
        self.decoder = nn.TransformerDecoder(nn.TransformerDecoderLayer(**sizes), 2)
        self.head = nn.Linear(WIDTH, WORDS)

    def encode(self, audio):
        return self.encoder(self.first(audio))

    def decode(self, ids, memory):
        mask = nn.Transformer.generate_square_subsequent_mask(ids.shape[1])
        return self.head(self.decoder(self.embed(ids), memory, mask, tgt_is_causal=True))

    def forward(self, audio, ids):
        return self.decode(ids, self.encode(audio))


dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
net = Recognizer()
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters())


def loss_of(frames):
    ids = torch.randint(WORDS, (1, TEXT_TOKENS + 1))
    logits = model(torch.randn(1, frames, 8), ids[:, :-1])
    return nn.functional.cross_entropy(logits[0], ids[0, 1:])


def training():
    loss = loss_of(LONG_FRAMES)
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return [loss.item()]


@torch.no_grad()
def validation():
    return [loss_of(SHORT_FRAMES).item() for _ in range(4)]


@torch.no_grad()
def decoding():
    memory = net.encode(torch.randn(1, SHORT_FRAMES, 8))
    ids = torch.zeros(1, 1, dtype=torch.long)
    for _ in range(TEXT_TOKENS):
        ids = torch.cat([ids, net.decode(ids, memory)[:, -1:].argmax(-1)], 1)
    return ids[0].tolist()


phases = {x.__name__: x for x in (training, validation, decoding)}
results = []
with Client(sys.argv[1]) as driver:
    while phase := driver.recv():
        model.train(phase == "training")
        begin = time.process_time()
        results += phases[phase]()
        driver.send(time.process_time() - begin)
    of_ranks = [None] * dist.get_world_size()
    dist.all_gather_object(of_ranks, results)
    driver.send((torch.tensor(of_ranks).numpy(), 0))
dist.barrier()
dist.destroy_process_group()
