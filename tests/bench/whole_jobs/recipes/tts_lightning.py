"""Lightning trains all weights of the synthesizer of tts.py. It builds DDP on a side stream."""

import torch

from whole_jobs.recipes import common, speech, tts


class Speaker(speech.Observed):
    def __init__(self, options):
        super().__init__(options)
        with common.on_gpu(torch.float32):
            self.model = tts.Synthesizer(options.layers)

    def loss_of_next_batch(self, seconds):
        return tts.loss_of_next_batch(self.model, seconds)


def main():
    speech.train_under_lightning(__doc__, Speaker)


if __name__ == "__main__":
    main()
