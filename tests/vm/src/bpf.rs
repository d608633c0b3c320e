//! Loads heddle's BPF programs, to test that the guest's verifier accepts them.

use std::error::Error;
use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};

use dataplane::flows::Programs;
use dataplane::shm::{Layout, SharedLines};
use netdev::bpf::Object;
use netdev::xdp::{Selection, Selector};

const LOOPBACK_INDEX: u32 = 1;

/// Loads every program of an object file, and prints how many instructions the verifier has
/// processed. The placeholders keep their values, which turn every optional part on.
pub fn load_object(path: &str) -> Result<(), Box<dyn Error>> {
    let object = Object::open(&fs::read(path)?, None)?;
    let mut names: Vec<_> = object.programs().collect();
    names.sort();
    for name in names {
        let program = object.load(name, &[]).map_err(|error| format!("{name}: {error}"))?;
        println!("{path} {name}: {} instructions verified", verified_instructions(&program)?);
    }
    Ok(())
}

/// Loads the programs that have placeholders with the other values that heddle gives them.
pub fn load_variants() -> Result<(), Box<dyn Error>> {
    let selections = [
        Selection::All,
        Selection::Stamps { run: 67, headers_len: 28 },
        Selection::Fingerprints(&[67]),
        Selection::Reflected { max_runs: 1 },
    ];
    for selection in selections {
        Selector::attach(LOOPBACK_INDEX, selection)?;
    }
    let lines = SharedLines::create_array(None, Layout { name: *b"vm-agent", version: 1 }, 1)?;
    let array = lines.fd().ok_or("the array has no descriptor")?;
    let programs = Programs::load(None, 67)?;
    programs.start_tracking_in(Some(array), None, true)?;
    programs.start_tracking_in(None, Some([array; 2]), false)?;
    programs.start_tracking_in(None, None, false)?;
    Ok(())
}

fn verified_instructions(program: &OwnedFd) -> Result<u32, Box<dyn Error>> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", program.as_raw_fd()))?;
    let count = info.lines().find_map(|line| line.strip_prefix("verified_insns:"));
    Ok(count.ok_or("fdinfo lacks verified_insns")?.trim().parse()?)
}
