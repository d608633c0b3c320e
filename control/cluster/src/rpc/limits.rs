//! The size limit of RPC responses, and the limits on records from which it follows.

/// The memory limit for one host's records, which also bounds their size on the wire: some ten
/// thousand endpoints.
pub(crate) const MAX_BYTES_PER_HOST: usize = 32 << 20;

/// The size of a response, unless a single record set is larger. The rest follows in the next
/// response.
pub(crate) const PAGE_BYTES: usize = 4 << 20;

/// The maximum size of a response, including overhead.
pub(crate) const MAX_RESPONSE_BYTES: usize = MAX_BYTES_PER_HOST + 2 * PAGE_BYTES;
