//! The fuzz targets' corpora, as a regression: whatever was once worth keeping is borne.

use std::fs;
use std::path::PathBuf;

use tests::hostile;

/// The inputs of a target, by the names of their files: so many at least.
fn corpus(target: &str, least: usize) -> Vec<(PathBuf, Vec<u8>)> {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../fuzz/corpus").join(target);
    let entries = fs::read_dir(&directory).expect("the corpus is part of the repository");
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    files.sort();
    assert!(files.len() >= least, "only {} inputs in {}", files.len(), directory.display());
    files.into_iter().map(|file| (file.clone(), fs::read(file).unwrap())).collect()
}

#[test]
fn frames_are_borne() {
    for (file, script) in corpus("frame", 20) {
        println!("{}", file.display());
        hostile::bear(&script);
    }
}

#[test]
fn configurations_are_read_or_refused() {
    for (file, bytes) in corpus("config", 20) {
        println!("{}", file.display());
        if let Ok(text) = std::str::from_utf8(&bytes) {
            hostile::configure(text);
        }
    }
}

#[test]
fn peers_may_say_anything() {
    for (file, bytes) in corpus("message", 2) {
        println!("{}", file.display());
        hostile::listen(std::str::from_utf8(&bytes).unwrap());
    }
}

#[test]
fn names_may_be_asked_for_in_any_way() {
    for (file, bytes) in corpus("names", 6) {
        println!("{}", file.display());
        hostile::ask(&bytes);
    }
}

#[test]
fn hosts_of_a_cluster_may_say_anything() {
    for (file, bytes) in corpus("datagram", 4) {
        println!("{}", file.display());
        hostile::hear(&bytes);
    }
}

#[test]
fn members_of_a_cluster_may_ask_for_anything() {
    for (file, bytes) in corpus("request", 4) {
        println!("{}", file.display());
        hostile::serve(std::str::from_utf8(&bytes).unwrap());
    }
}

#[test]
fn engines_and_runtimes_may_ask_for_anything() {
    for (file, bytes) in corpus("door", 8) {
        println!("{}", file.display());
        let results = hostile::knock(std::str::from_utf8(&bytes).unwrap());
        if file.to_string_lossy().ends_with("-lifecycle") {
            assert!(results.iter().all(Result::is_ok), "{results:?}");
        }
    }
}
