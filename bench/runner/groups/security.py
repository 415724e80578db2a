"""The rates with TLS and authorization divided by those in plaintext.

Both clusters are loaded at once, because the machine's speed varies by more than TLS costs. The
secured clients have a token with grants on prefixes, so every key is checked.

examples:
  bench/run security target/release/catena --rounds 8
  bench/run security target/release/catena --bench-flags=--own-connections
"""

from argparse import Namespace

from runner.arguments import Parser
from runner.cluster import dev
from runner.report import Rows, note, ratios

GRANTS = "--read-write bench/ --read-write other/ --read third/".split()


def add_flags(parser: Parser) -> None:
    parser.number("--rounds", 10, "rounds of each workload")
    parser.number("--seconds", 2, "length of a round")
    parser.number("--clients", 256, "concurrent clients of each cluster")
    parser.add_argument("--bench-flags", default="", metavar="FLAGS", help="for `catena bench`")


def run(args: Namespace) -> Rows:
    with dev(args.binary) as plain, dev(args.binary, secure=True) as secured:
        token = secured.dir / "token"
        secured.run("role", "add", "bench", *GRANTS)
        secured.run("user", "add", "bench", "--role=bench", "--role=monitor", save_token=token)
        del secured.env["CATENA_CERT_FILE"], secured.env["CATENA_KEY_FILE"]
        secured.env["CATENA_TOKEN_FILE"] = str(token)
        for workload in ("put", "get"):
            load = dict(workload=workload, clients=args.clients, seconds=args.seconds)
            rates = []
            for _ in range(args.rounds):
                both = [
                    it.start("bench", *args.bench_flags.split(), **load) for it in (secured, plain)
                ]
                rates.append([it.lines()[0]["ops_per_s"] for it in both])
                note(f"{workload}s/s, secured and in plaintext: {rates[-1]}")
            yield {"workload": workload, "ratio": ratios(*zip(*rates, strict=True))}
