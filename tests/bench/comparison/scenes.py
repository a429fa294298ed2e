"""What is compared, in which order, and how much of it."""
import time

import node
import network
import whole
from hosts import Refused
from measure import Rounds, busy_share
from network import GBIT
from node import KIB, MIB
from processes import Failed


class Course:
    """How much is measured."""

    def __init__(self, quick):
        # Small sums are quick, and their times the most scattered: they get many rounds.
        self.rounds = Rounds(5, 41, 1) if quick else Rounds(11, 101, 5)
        self.network_rounds = Rounds(5, 11, 8) if quick else Rounds(9, 21, 20)
        # For the scenes at 1 Gbit/s that are not in the summary. Their rounds differ by about 1 %.
        self.few_rounds = Rounds(3, 3, 0) if quick else self.network_rounds
        # At 10 Gbit/s rounds differ by a tenth, and targets by less from what is measured.
        self.fast_rounds = Rounds(11, 61, 15) if quick else Rounds(41, 121, 40)
        self.torch_rounds = Rounds(11, 61, 6) if quick else Rounds(41, 201, 30)
        self.checksum_rounds = Rounds(40, 200, 12) if quick else Rounds(100, 400, 60)
        self.sizes = [4 << i for i in range(0, 27, 2)]
        self.training_rounds = Rounds(2, 5, 40) if quick else Rounds(3, 3, 0)
        self.training_steps = 3
        self.training_layers = 4
        if quick:
            self.sizes = [4, 4 * KIB, 64 * KIB, 256 * KIB, MIB, 4 * MIB, 16 * MIB, 64 * MIB, 256 * MIB]
            # One layer has the same share of everything that grows with the tokens.
            self.training_steps = 2
            self.training_layers = 1


class Comparison:
    """One run of everything: where programs are, and where rows and samples go."""

    def __init__(self, options, rows):
        self.options, self.rows = options, rows
        self.build, self.course = options.build, Course(options.quick)
        self.samples = {}  # {name: {"bytes": .., "seconds": {contender: [..]}, "cpu_seconds": ..}}
        self.line_rates = {}  # bytes a second by iperf3, of links of a rate
        self.others_busy = busy_share(lambda: time.sleep(2))[1]

    def keep(self, name, size, measured):
        self.samples[name] = {"bytes": size, "seconds": measured.seconds, "cpu_seconds": measured.cpu_seconds}

    def rates(self, name, measured):
        """Keeps the samples, and adds a row for each contender: its rate and processor time."""
        self.keep(name, measured.bytes, measured)
        for who, seconds in measured.seconds.items():
            side = measured.side(who)
            self.rows.add(f"{name}_rate_{who}", "GiB/s", [1 / each for each in seconds],
                          value=side["gib_per_second"], sides=[side])

    def versus(self, name, measured, who, at_least=None, ours="seqsync", **texts):
        """A row: how many times as fast we are as another."""
        if measured.has(ours, who):
            self.rows.ratio(name, measured.seconds[who], measured.seconds[ours], at_least,
                            sides=[measured.side(ours), measured.side(who)], **texts)
        else:
            self.rows.missing(name, "x", measured.why(ours, who), at_least)

    def scenes(self):
        """[(name, function)], in order."""
        scenes = [(f"one_node_w{w}", lambda w=w: node.all_reduce(self, w)) for w in (2, 4)]
        for count, rate in ((2, GBIT), (3, GBIT), (4, GBIT), (8, GBIT), (2, 10 * GBIT), (4, 10 * GBIT)):
            scenes.append((f"hosts_{count}_{rate // GBIT}gbit",
                           lambda count=count, rate=rate: network.all_reduce(self, count, rate)))
        for count in (2, 4):
            scenes.append((f"hosts_{count}_x2_1gbit",
                           lambda count=count: network.two_workers_a_host(self, count)))
        for workers in (1, 2):
            scenes.append((f"torch_x{workers}",
                           lambda workers=workers: network.torch_all_reduce(self, workers)))
        return scenes + [
            ("exchange_hosts", lambda: network.exchange(self)),
            ("exchange_one_node", lambda: node.exchange(self)),
            ("checksums", lambda: network.checksums(self)),
            ("wire_formats", lambda: network.wire_formats(self)),
            ("training", lambda: whole.training(self)),
        ]

    def run(self, wanted, say):
        """Runs the scenes whose names begin with one of @wanted; all if there is none."""
        for name, scene in self.scenes():
            if wanted and not any(name.startswith(prefix) for prefix in wanted):
                continue
            begun = time.monotonic()
            try:
                scene()
            except (Refused, Failed) as error:
                self.rows.missing(name, "", str(error))
            say(f"{name} took {time.monotonic() - begun:.0f} s")
