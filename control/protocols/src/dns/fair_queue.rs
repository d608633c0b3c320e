//! A bounded queue that serves its clients in turn, so that one client's backlog does not delay
//! another.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;

const MAX_ITEMS: usize = 8192;
const MAX_PER_CLIENT: usize = 2048;
/// The limit for a client while the queue is more than half full.
const MIN_PER_CLIENT: usize = 16;

pub(super) struct FairQueue<C, T> {
    queues: HashMap<C, VecDeque<T>>,
    /// The clients that have items, in the order in which they are served.
    turns: VecDeque<C>,
    len: usize,
}

impl<C, T> Default for FairQueue<C, T> {
    fn default() -> Self {
        Self { queues: HashMap::new(), turns: VecDeque::new(), len: 0 }
    }
}

impl<C: Copy + Eq + Hash, T> FairQueue<C, T> {
    /// Returns false if the client has used its share.
    pub(super) fn push(&mut self, client: C, item: T) -> bool {
        let limit = if self.len < MAX_ITEMS / 2 { MAX_PER_CLIENT } else { MIN_PER_CLIENT };
        let queued = self.queues.get(&client).map_or(0, VecDeque::len);
        if queued >= limit || self.len == MAX_ITEMS {
            return false;
        }
        if queued == 0 {
            self.turns.push_back(client);
        }
        self.queues.entry(client).or_default().push_back(item);
        self.len += 1;
        true
    }

    pub(super) fn pop(&mut self) -> Option<(C, T)> {
        let client = self.turns.pop_front()?;
        let queue = self.queues.get_mut(&client)?;
        let item = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(&client);
        } else {
            self.turns.push_back(client);
        }
        self.len -= 1;
        Some((client, item))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_waits_for_one_item_of_each_flood() {
        let mut queue = FairQueue::default();
        let mut flood = |client| (0..10_000).filter(|item| queue.push(client, *item)).count();
        assert_eq!([flood('a'), flood('b'), flood('c')], [2048, 2048, 16]);
        assert!(queue.push('d', 67));
        let served: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(served[..5], [('a', 0), ('b', 0), ('c', 0), ('d', 67), ('a', 1)]);
        assert!(queue.is_empty() && queue.queues.is_empty());
    }
}
