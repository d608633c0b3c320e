//! Released items that heddle no longer uses. `tests/released` lists what has to stay.
#![allow(deprecated, missing_docs)]

pub(crate) mod change;
pub(crate) mod check;
mod desired;
mod methods;
pub(crate) mod model;
pub(crate) mod objects;
pub(crate) mod plan;
mod queries;
mod step;
#[cfg(test)]
mod tests;

use std::sync::{Arc, OnceLock};

use crate::ipam::{Ipam, Record};

/// What a released method returns by reference. It is computed at the first call, and is neither
/// cloned nor compared.
#[derive(Debug, Default)]
pub(crate) struct View<T>(OnceLock<T>);

impl<T> View<T> {
    /// Discards the value, after a change to what it is computed from.
    pub(crate) fn clear(&mut self) {
        self.0.take();
    }
}

impl<T> Clone for View<T> {
    fn clone(&self) -> Self {
        Self(OnceLock::new())
    }
}

impl<T> PartialEq for View<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> Eq for View<T> {}

#[doc(hidden)]
impl Ipam {
    #[deprecated = "use `configure_network`"]
    pub fn set_network(&mut self, network: &config::Network) -> Vec<Record> {
        self.configure_network(&network.into())
    }
}

/// The released form of an object.
fn project<A, B: for<'a> From<&'a A>>(object: &Arc<A>) -> Arc<B> {
    Arc::new(B::from(object))
}
