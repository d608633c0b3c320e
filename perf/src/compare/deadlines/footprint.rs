//! The memory of a process, from `/proc`.

use std::fs;
use std::path::Path;

use crate::lab::{Error, Result};

#[derive(Clone, Copy, Default, Debug, PartialEq)]
pub(super) struct Memory {
    /// Resident pages, and the whole of mapped BPF arrays. The pages of the executable and its
    /// libraries count in full.
    pub(super) resident_mib: f64,
    /// The anonymous part of `resident_mib`.
    pub(super) anonymous_mib: f64,
}

pub(super) fn process_memory(pid: u32) -> Result<Memory> {
    let path = format!("/proc/{pid}/smaps");
    Ok(parse_smaps(
        &fs::read_to_string(&path).map_err(|e| Error::file_io("read", Path::new(&path), e))?,
    ))
}

/// Parses the format of proc_pid_smaps(5).
fn parse_smaps(smaps: &str) -> Memory {
    let (mut memory, mut is_bpf) = (Memory::default(), false);
    for line in smaps.lines() {
        let mut words = line.split_whitespace();
        let key = words.next().unwrap_or_default();
        let size_mib =
            words.next().and_then(|kib| kib.parse::<f64>().ok()).unwrap_or_default() / 1024.0;
        match key {
            "Size:" if is_bpf => memory.resident_mib += size_mib,
            "Rss:" if !is_bpf => memory.resident_mib += size_mib,
            "Anonymous:" => memory.anonymous_mib += size_mib,
            _ if key.ends_with(':') => {}
            _ => is_bpf = line.ends_with("anon_inode:bpf-map"),
        }
    }
    memory
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resident_memory_counts_bpf_maps_by_mapped_size_instead_of_rss() {
        let smaps = "1000-9000 rw-s 00000000 00:10 67   anon_inode:bpf-map\nSize: 8192 kB\nRss: 1024 kB\n\
                     a000-f000 rw-p 00000000 00:00 0\nSize: 4096 kB\nRss: 3072 kB\nAnonymous: 2048 kB\n";
        assert_eq!(parse_smaps(smaps), Memory { resident_mib: 11.0, anonymous_mib: 2.0 });
    }
}
