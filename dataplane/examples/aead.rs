//! Measures encryption and decryption by each AEAD back-end, in TSC cycles per packet.
//!
//! ```text
//! aead [CORE]
//! ```
//!
//! Packets with 8 bytes of AAD, in place, in the first-level cache. Back-ends take turns; each
//! figure is the median of all turns.

use std::error::Error;
use std::time::Instant;

use core_affinity::CoreId;
use dataplane::aead::{AuthError, Cipher, Implementation, Key};
use dataplane::cpu::tsc;

const ROUNDS: usize = 4001;
/// Packets per round, chosen so that they fit the L1 cache even at the longest packet length.
const PACKETS_PER_ROUND: usize = 16;
/// The packet lengths to measure, which correspond to frames of 64 and 1,434 bytes in VXLAN.
const PACKET_LENGTHS: [usize; 2] = [84, 1452];
const AAD: [u8; 8] = [1; 8];

fn main() -> Result<(), Box<dyn Error>> {
    let core_id = std::env::args().nth(1).map_or(Ok(0), |core| core.parse())?;
    if !core_affinity::set_for_current(CoreId { id: core_id }) {
        return Err(format!("can't run on core {core_id}").into());
    }
    let started = Instant::now();
    println!("fastest: {}, in {:?}", Implementation::fastest(), started.elapsed());
    println!("{:<18} {:<8} {:>6} {:>6} {:>6}", "cipher", "back-end", "bytes", "seal", "open");
    for cipher in Cipher::ALL {
        for length in PACKET_LENGTHS {
            compare_implementations(cipher, length)?;
        }
    }
    Ok(())
}

/// Prints one line for each back-end that implements the cipher.
fn compare_implementations(cipher: Cipher, length: usize) -> Result<(), Box<dyn Error>> {
    let mut samples = Vec::new();
    for implementation in Implementation::usable() {
        let key = Key::with(implementation, cipher, &[7; 32][..cipher.key_length()], [2; 4])?;
        if key.implementation() == implementation {
            samples.push((key, Vec::new(), Vec::new()));
        }
    }
    let mut packets = vec![vec![0; length]; PACKETS_PER_ROUND];
    for _ in 0..ROUNDS {
        for (key, seal, open) in &mut samples {
            let [seal_cycles, open_cycles] = measure_round(key, &mut packets)?;
            seal.push(seal_cycles);
            open.push(open_cycles);
        }
    }
    for (key, seal, open) in samples {
        let (implementation, seal, open) =
            (key.implementation().to_string(), median(seal), median(open));
        println!("{cipher:<18} {implementation:<8} {length:>6} {seal:>6} {open:>6}");
    }
    Ok(())
}

/// Encrypts and then decrypts all packets, and returns the TSC cycles per packet of each step.
fn measure_round(key: &Key, packets: &mut [Vec<u8>]) -> Result<[u64; 2], AuthError> {
    let mut icvs = [[0; 16]; PACKETS_PER_ROUND];
    let start = tsc();
    for (packet, icv) in packets.iter_mut().zip(&mut icvs) {
        *icv = key.seal([3; 8], &AAD, packet);
    }
    let encrypt_end = tsc();
    for (packet, icv) in packets.iter_mut().zip(&icvs) {
        key.open([3; 8], &AAD, packet, icv)?;
    }
    let end = tsc();
    Ok([encrypt_end - start, end - encrypt_end].map(|cycles| cycles / PACKETS_PER_ROUND as u64))
}

fn median(mut cycles: Vec<u64>) -> u64 {
    cycles.sort_unstable();
    cycles[cycles.len() / 2]
}
