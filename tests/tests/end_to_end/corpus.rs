//! The fuzz targets without libFuzzer: their corpora, and seeded mutations of those.

use std::ops::Range;
use std::panic::{RefUnwindSafe, catch_unwind};

use tests::hostile::*;
use tests::prelude::*;

const BOUNDARY_VALUES: [&str; 9] =
    ["", "0", "-1", "255", "65535", "65536", "4294967295", "18446744073709551615", "null"];

/// The files of a fuzz target's corpus, of which there must be at least `minimum`.
fn corpus(target: &str, minimum: usize) -> Vec<(PathBuf, Vec<u8>)> {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus").join(target);
    let entries = fs::read_dir(&directory).expect("the corpus is part of the repository");
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    files.sort();
    assert!(files.len() >= minimum, "only {} inputs in {}", files.len(), directory.display());
    files.into_iter().map(|file| (file.clone(), fs::read(file).unwrap())).collect()
}

/// Runs a target on `count` mutations of its corpus. An input that fails is saved.
fn fuzz(target: &str, count: u64, run: impl Fn(&[u8]) + RefUnwindSafe) {
    let mut random = Random::new(env_number("HEDDLE_SEED", 67));
    let corpus = corpus(target, 1);
    for _ in 0..count * env_number("HEDDLE_MUTATIONS", 1) {
        let mut input = corpus[random.below(corpus.len())].1.clone();
        for _ in 0..=random.below(3) {
            let other_input = &corpus[random.below(corpus.len())].1;
            mutate(&mut input, other_input, &mut random);
        }
        if catch_unwind(|| run(&input)).is_err() {
            let file = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("failed-{target}"));
            fs::write(&file, input).unwrap();
            panic!("the target `{target}` fails on {}", file.display());
        }
    }
}

/// Mutates a byte, a word or a line of `input`. Word and line mutations usually leave text
/// well-formed.
fn mutate(input: &mut Vec<u8>, other_input: &[u8], random: &mut Random) {
    let is_word_byte: fn(&u8) -> bool = u8::is_ascii_alphanumeric;
    let is_line_byte: fn(&u8) -> bool = |&byte| byte != b'\n';
    let offset = random.below(input.len() + 1);
    let other_offset = random.below(other_input.len() + 1);
    let take_other =
        |matches| other_input[matching_range(other_input, other_offset, matches)].to_vec();
    let byte_range = offset..input.len().min(offset + 1);
    let (range, bytes) = match random.below(8) {
        0 => (offset..input.len(), Vec::new()),
        1 => (byte_range, vec![random.byte()]),
        2 => (byte_range, vec![input.get(offset).unwrap_or(&0) ^ (1 << random.below(8))]),
        3 | 4 => {
            (matching_range(input, offset, is_word_byte), random.choose(&BOUNDARY_VALUES).into())
        }
        5 => (matching_range(input, offset, is_word_byte), take_other(is_word_byte)),
        _ => (matching_range(input, offset, is_line_byte), take_other(is_line_byte)),
    };
    input.splice(range, bytes);
}

/// The longest range around `offset` whose bytes all match.
fn matching_range(bytes: &[u8], offset: usize, matches: fn(&u8) -> bool) -> Range<usize> {
    let left_len = bytes[..offset].iter().rev().take_while(|byte| matches(byte)).count();
    let right_len = bytes[offset..].iter().take_while(|byte| matches(byte)).count();
    offset - left_len..offset + right_len
}

/// Wraps a fuzz target that takes a string, so that it accepts arbitrary bytes.
fn with_lossy_utf8<T>(run: fn(&str) -> T) -> impl Fn(&[u8]) {
    move |bytes| drop(run(&String::from_utf8_lossy(bytes)))
}

test_cases! {
    mutated_frames_are_handled: fuzz("frame", 10_000, run_frames),
    mutated_configurations_are_handled: fuzz("config", 30_000, with_lossy_utf8(run_config)),
    mutated_key_exchange_messages_are_handled: fuzz("message", 20_000, with_lossy_utf8(run_key_exchange)),
    mutated_dns_messages_are_handled: fuzz("names", 50_000, run_dns),
    mutated_gossip_datagrams_are_handled: fuzz("datagram", 20_000, run_gossip),
    mutated_cluster_requests_are_handled: fuzz("request", 10_000, with_lossy_utf8(run_cluster_requests)),
    mutated_ring_scripts_are_handled: fuzz("rings", 500, |script| _ = virtio::run_rings(script)),
    mutated_plugin_requests_are_handled: fuzz("plugins", 30, with_lossy_utf8(run_plugin_requests)),
}

fn run_corpus(target: &str, minimum: usize, run: impl Fn(&[u8])) {
    for (file, input) in corpus(target, minimum) {
        println!("{}", file.display());
        run(&input);
    }
}

test_cases! {
    the_frame_corpus_is_handled: run_corpus("frame", 20, run_frames),
    the_configuration_corpus_is_parsed_or_rejected:
        run_corpus("config", 20, |bytes| _ = str::from_utf8(bytes).map(run_config)),
    the_key_exchange_corpus_is_handled:
        run_corpus("message", 2, |bytes| run_key_exchange(str::from_utf8(bytes).unwrap())),
    the_dns_corpus_is_handled: run_corpus("names", 6, run_dns),
    the_gossip_corpus_is_handled: run_corpus("datagram", 4, run_gossip),
    the_cluster_request_corpus_is_handled:
        run_corpus("request", 4, |bytes| run_cluster_requests(str::from_utf8(bytes).unwrap())),
}

#[test]
fn the_plugin_request_corpus_causes_no_panic_and_its_lifecycles_succeed() {
    for (file, bytes) in corpus("plugins", 8) {
        println!("{}", file.display());
        let results = run_plugin_requests(std::str::from_utf8(&bytes).unwrap());
        if file.to_string_lossy().ends_with("-lifecycle") {
            assert!(results.iter().all(Result::is_ok), "{results:?}");
        }
    }
}
