//! Replays the corpus, and random mutations of it, without libFuzzer.

use std::collections::BTreeSet;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};

use logmill_tests::{Rng, files, rounds};

/// The most inputs to keep for further mutations.
const INPUTS_MAX: usize = 500;

/// Defines a test for each target, with its minimum number of mutations.
macro_rules! targets {
    ($($target:ident: $mutations:literal,)*) => {
        const TARGETS: &[&str] = &[$(stringify!($target)),*];
        $(
            #[test]
            fn $target() {
                replay(stringify!($target), crate::$target, $mutations);
            }
        )*
    };
}

targets! {
    backoff: 200_000,
    batch: 200_000,
    frame: 200_000,
    message: 200_000,
    http_body: 20_000,
    journal_entry: 20_000,
    pubsub_request: 20_000,
    redis_request: 20_000,
    sigv4: 20_000,
    // These start an engine for each input.
    amqp_connection: 0,
    kafka_batch: 0,
    kafka_request: 0,
    sns_request: 0,
    sqs_request: 0,
}

#[test]
fn every_target_and_every_corpus_is_replayed() {
    let replayed: BTreeSet<String> = TARGETS.iter().map(ToString::to_string).collect();
    for directory in ["fuzz_targets", "corpus"] {
        let entries = package_path(directory).read_dir().unwrap();
        let found: BTreeSet<String> = entries.map(|entry| stem(&entry.unwrap().path())).collect();
        assert_eq!(found, replayed, "{directory}");
    }
}

fn package_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

fn stem(path: &Path) -> String {
    path.file_stem().unwrap().to_str().unwrap().to_owned()
}

fn replay(name: &str, target: fn(&[u8]) -> bool, mutations: u64) {
    let mut paths = files(&package_path("corpus").join(name));
    let is_valid = |path: &Path| stem(path).starts_with("valid-");
    // The other files are those of a local fuzzer run.
    paths.retain(|path| is_valid(path) || stem(path).starts_with("regression-"));
    paths.sort();
    assert!(paths.iter().any(|path| is_valid(path)), "the corpus has no valid input");
    let mut inputs = Vec::new();
    for path in paths {
        eprintln!("replaying {}", path.display());
        let input = std::fs::read(&path).unwrap();
        assert!(target(&input) || !is_valid(&path), "{} was rejected", path.display());
        inputs.push(input);
    }
    let mut rng = Rng::new();
    for _ in rounds(mutations) {
        let [first, second] = [(); 2].map(|()| rng.between(0, inputs.len() as u64 - 1) as usize);
        let input = mutate(&mut rng, &inputs[first], &inputs[second]);
        let accepted = catch_unwind(|| target(&input))
            .unwrap_or_else(|_| panic!("add this input to the corpus: {}", input.escape_ascii()));
        if accepted && inputs.len() < INPUTS_MAX {
            inputs.push(input);
        }
    }
}

fn mutate(rng: &mut Rng, input: &[u8], other: &[u8]) -> Vec<u8> {
    let mut bytes = input.to_vec();
    for _ in 0..rng.between(1, 4) {
        let at = |rng: &mut Rng, bytes: &[u8]| rng.between(0, bytes.len() as u64) as usize;
        let from = at(rng, &bytes);
        match rng.between(0, 6) {
            0 if from < bytes.len() => bytes[from] ^= 1 << rng.between(0, 7),
            1 if from < bytes.len() => bytes[from] = rng.number() as u8,
            2 => bytes.truncate(from),
            3 => bytes.insert(from, rng.number() as u8),
            4 if from < bytes.len() => drop(bytes.remove(from)),
            5 => {
                let end = (from + 8).min(bytes.len());
                let extreme = [0, 1, 0x7f, 0x80, 0xff][rng.between(0, 4) as usize];
                bytes[from..end].fill(extreme);
            }
            _ => {
                let begin = at(rng, other);
                bytes.splice(from.., other[begin..].iter().copied());
            }
        }
    }
    bytes
}
