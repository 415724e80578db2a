//! A short run of the fuzz targets: decoders accept or reject any input, and never panic.
//!
//! Each input that `cargo fuzz` saved in `fuzz/corpus` is decoded unchanged and after a few hundred
//! mutations. A failure prints the bytes; add them to the corpus.

#[path = "../../fuzz/decoders.rs"]
#[allow(unreachable_pub, reason = "the fuzz targets are other crates")]
mod targets;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use catena_proto::rng::Rng;

use self::targets::Decoder;

/// Mutations per corpus input.
const MUTATIONS: u64 = 200;
/// The same for tables, except in a long run. Opening one with a corrupt dictionary searches it for
/// a flipped bit, which takes far longer than any decoding.
const TABLE_MUTATIONS: u64 = 20;

/// A deterministic byte mutator.
#[derive(Debug)]
struct Mutator(Rng);

impl Mutator {
    fn below(&mut self, limit: usize) -> usize {
        self.0.index(limit.max(1))
    }

    /// Truncates `bytes`, inserts a byte, duplicates a suffix, or flips a bit.
    fn mutate(&mut self, bytes: &mut Vec<u8>) {
        let at = self.below(bytes.len() + 1);
        match self.below(5) {
            0 => bytes.truncate(at),
            1 => bytes.insert(at, self.below(256) as u8),
            2 => {
                let part = bytes[at..].to_vec();
                bytes.extend(part);
            }
            _ if at < bytes.len() => bytes[at] ^= 1 << self.below(8),
            _ => bytes.push(0xff),
        }
    }
}

/// Returns the corpus of one target, plus the empty input.
fn corpus(name: &str) -> Vec<Vec<u8>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("fuzz/corpus")
        .join(name);
    let files =
        std::fs::read_dir(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let mut paths: Vec<_> = files.map(|file| file.expect("a file").path()).collect();
    paths.sort();
    let mut all: Vec<_> = paths
        .iter()
        .map(|path| std::fs::read(path).expect("a file"))
        .collect();
    all.push(Vec::new());
    all
}

#[track_caller]
fn assert_no_panic(name: &str, decoder: Decoder, bytes: &[u8]) {
    if catch_unwind(AssertUnwindSafe(|| decoder(bytes))).is_err() {
        panic!("`{name}` panics on {bytes:?}");
    }
}

#[test]
fn no_decoder_panics_on_the_corpus_or_its_mutations() {
    let mut mutator = Mutator(Rng::new(0x0dec_0de5));
    for (name, decoder) in targets::ALL {
        let is_sampled = *name == "table" && !catena_testkit::require::is_long_run();
        let mutations = if is_sampled {
            TABLE_MUTATIONS
        } else {
            MUTATIONS
        };
        for input in corpus(name) {
            assert_no_panic(name, *decoder, &input);
            let mut mutated = input.clone();
            for _ in 0..mutations {
                mutator.mutate(&mut mutated);
                assert_no_panic(name, *decoder, &mutated);
                if mutated.len() > 4 * input.len() + 64 {
                    mutated.clone_from(&input);
                }
            }
        }
    }
}

#[test]
fn a_decoder_that_panics_is_found() {
    let bad: Decoder = |bytes| assert!(bytes.len() < 3, "too long");
    let found = catch_unwind(|| assert_no_panic("bad", bad, b"abc"));
    assert!(found.is_err());
}
