//! heddle in the place of the reference plugins `bridge`, `ptp` and `macvlan`, which give the
//! expected values.

mod cases;
mod generator;
mod host;
