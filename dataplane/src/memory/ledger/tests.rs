use proptest::prelude::*;

use super::super::{Geometry, Pool, RUN_BYTES, SMALL_BYTES, Size};
use super::*;

const GEOMETRY: Geometry = Geometry { owners: 3, small: 67, runs: 5 };
const SLOTS: usize = 3 * (67 + 5);

fn new_ledger() -> (Vec<Pool>, Ledger) {
    let pools = Arena::create(GEOMETRY).unwrap();
    let ledger = Ledger::new(Arc::clone(pools[0].arena()));
    (pools, ledger)
}

fn free_slots(pools: &mut [Pool]) -> usize {
    pools.iter_mut().for_each(Pool::collect);
    pools.iter().map(|pool| pool.free().0 + pool.free().1).sum()
}

#[test]
fn frame_given_to_the_kernel_is_reclaimed_unchanged_and_only_once() {
    let (mut pools, ledger) = new_ledger();
    let mut socket = ledger.borrower();
    for size in [Size::Small, Size::Run] {
        let mut frame = pools[2].take(size).unwrap();
        frame.bytes_mut().fill(67);
        let (start, tag) = (frame.bytes().as_ptr(), frame.tag());
        let offset = ledger.lend(frame, &mut socket, Purpose::Fill, 1).unwrap();
        let address = offset + size.bytes() - 1;
        let reclaimed = ledger.reclaim(&mut socket, Purpose::Fill, address);
        let Return::Frame(frame) = reclaimed else { panic!("{size:?} did not come back") };
        assert_eq!((frame.bytes().as_ptr(), frame.tag(), frame.bytes()[256]), (start, tag, 67));
        let second_reclaim = ledger.reclaim(&mut socket, Purpose::Fill, address);
        std::assert_matches!(second_reclaim, Return::Foreign);
        pools[0].give(frame);
    }
    assert_eq!(free_slots(&mut pools), SLOTS);
}

#[test]
fn frame_cannot_be_reclaimed_through_another_socket_or_ring() {
    let (mut pools, ledger) = new_ledger();
    let (mut owner, mut socket2) = (ledger.borrower(), ledger.borrower());
    let frame = pools[1].take(Size::Small).unwrap();
    let offset = ledger.lend(frame, &mut owner, Purpose::Fill, 1).unwrap();
    let umem_end = GEOMETRY.bytes();
    for address in
        [offset + SMALL_BYTES, offset.wrapping_sub(1), umem_end, umem_end + 67, usize::MAX]
    {
        std::assert_matches!(ledger.reclaim(&mut owner, Purpose::Fill, address), Return::Foreign);
    }
    std::assert_matches!(ledger.reclaim(&mut socket2, Purpose::Fill, offset), Return::Foreign);
    std::assert_matches!(ledger.reclaim(&mut owner, Purpose::Transmit, offset), Return::Foreign);
    ledger.reclaim_all(&mut socket2, Purpose::Fill, |frame| panic!("{frame:?}"));
    assert_eq!(ledger.lent(&owner, Purpose::Fill), 1);
    ledger.reclaim_all(&mut owner, Purpose::Fill, |frame| pools[1].give(frame));
    assert_eq!(free_slots(&mut pools), SLOTS);
}

#[test]
fn multi_buffer_frame_is_reclaimed_with_its_last_descriptor() {
    let (mut pools, ledger) = new_ledger();
    let mut socket = ledger.borrower();
    let frame = pools[0].take(Size::Run).unwrap();
    let offset = ledger.lend(frame, &mut socket, Purpose::Transmit, 3).unwrap();
    for address in [offset + 300, offset + RUN_BYTES - 1] {
        let partial_result = ledger.reclaim(&mut socket, Purpose::Transmit, address);
        std::assert_matches!(partial_result, Return::Part);
    }
    let result = ledger.reclaim(&mut socket, Purpose::Transmit, offset + 4396);
    let Return::Frame(frame) = result else { panic!("{result:?}") };
    pools[0].give(frame);
    assert_eq!(free_slots(&mut pools), SLOTS);
}

#[test]
fn frame_outside_the_umem_is_not_given_to_the_kernel() {
    let (_pools, ledger) = new_ledger();
    let mut other_pools = Arena::create(GEOMETRY).unwrap();
    let mut socket = ledger.borrower();
    let frame = other_pools[0].take(Size::Small).unwrap();
    let rejected_frame = ledger.lend(frame, &mut socket, Purpose::Fill, 1).unwrap_err();
    other_pools[0].give(rejected_frame);
}

/// Simulates two processes with two mappings of the same files.
#[test]
fn hot_restart_transfers_all_packet_buffers_to_the_new_process() {
    let mut old_pools = Arena::create(GEOMETRY).unwrap();
    let ledger = Ledger::create(Arc::clone(old_pools[0].arena())).unwrap();
    let mut socket = ledger.borrower();
    let [fill_frame, tx_frame] = [0, 2].map(|n| old_pools[n].take(Size::Small).unwrap());
    let offset = ledger.lend(fill_frame, &mut socket, Purpose::Fill, 1).unwrap();
    ledger.lend(tx_frame, &mut socket, Purpose::Transmit, 1).unwrap();
    let mut frame_in_use = old_pools[1].take(Size::Run).unwrap();
    frame_in_use.bytes_mut()[0] = 67;

    let dup_fd = |file: BorrowedFd<'_>| file.try_clone_to_owned().unwrap();
    let map_arena = |geometry| Arena::take_over(dup_fd(ledger.arena().memfd()), geometry);
    let oversized_result = map_arena(Geometry { small: 5000, ..GEOMETRY });
    std::assert_matches!(oversized_result, Err(crate::memory::ArenaError::Short { .. }));
    ExclusiveFile::release(ledger.arena().memfd());
    ExclusiveFile::release(ledger.file().unwrap());
    let mut pools = map_arena(GEOMETRY).unwrap();
    let (arena, file) = (Arc::clone(pools[0].arena()), dup_fd(ledger.file().unwrap()));
    let new_process = Ledger::take_over(arena, file).unwrap();
    pools.iter_mut().for_each(|pool| pool.take_over(&new_process, Reclaim::Free));
    assert_eq!(free_slots(&mut pools), 0, "nothing is free yet");
    old_pools.iter_mut().for_each(|pool| pool.leave(&ledger));
    assert_eq!(free_slots(&mut old_pools), 0);
    for _ in 0..2 {
        pools.iter_mut().for_each(|pool| pool.take_over(&new_process, Reclaim::Free));
        assert_eq!(free_slots(&mut pools), SLOTS - 3, "all except lent and held frames");
    }

    let mut socket = new_process.borrower_again(socket.number());
    assert_eq!(new_process.lent_by_all().of(&socket), [1, 1]);
    assert_ne!(new_process.borrower().number(), socket.number());
    let result = new_process.reclaim(&mut socket, Purpose::Fill, offset);
    let Return::Frame(frame) = result else { panic!("{result:?}") };
    assert_eq!((frame.home(), frame.size()), (WorkerId(0), Size::Small));
    pools[0].give(frame);
    // Simulate the old process's exit, with this frame still in use.
    let _ = frame_in_use;
    pools.iter_mut().for_each(|pool| pool.take_over(&new_process, Reclaim::All));
    assert_eq!(free_slots(&mut pools), SLOTS - 1);
    let mut large_frames = std::iter::from_fn(|| pools[1].take(Size::Run));
    assert!(large_frames.any(|frame| frame.bytes()[0] == 67), "the same memory");
}

proptest! {
    /// For any sequence of submitted frames, completions and forged addresses, no slot is lost
    /// or duplicated.
    #[test]
    fn umem_frames_are_never_lost_or_duplicated(
        steps in prop::collection::vec(
            (0usize..3, 0usize..2, any::<bool>(), any::<bool>(), 0..GEOMETRY.bytes()), 1..257)
    ) {
        let (mut pools, ledger) = new_ledger();
        let mut sockets = [ledger.borrower(), ledger.borrower()];
        let mut lent_count = 0;
        for (owner, socket, is_run, reclaims, address) in steps {
            let purpose = if is_run { Purpose::Transmit } else { Purpose::Fill };
            let socket = &mut sockets[socket];
            if reclaims {
                if let Return::Frame(frame) = ledger.reclaim(socket, purpose, address) {
                    lent_count -= 1;
                    pools[owner].give(frame);
                }
            } else if let Some(frame) =
                pools[owner].take(if is_run { Size::Run } else { Size::Small })
            {
                lent_count += 1;
                ledger.lend(frame, socket, purpose, 1).unwrap();
            }
        }
        prop_assert_eq!(free_slots(&mut pools) + lent_count, SLOTS);
        for socket in &mut sockets {
            for purpose in [Purpose::Fill, Purpose::Transmit] {
                ledger.reclaim_all(socket, purpose, |frame| pools[0].give(frame));
            }
        }
        prop_assert_eq!(free_slots(&mut pools), SLOTS);
    }
}
