//! The selectors of local endpoints. Those of remote endpoints arrive as aliases, which is their
//! form in the cluster's records.

use base::cow_map::Map;
use config::Selectors;

use crate::objects::Model;

/// Which local endpoint has which selector, for lookups in both directions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct SelectorIndex {
    /// By endpoint name. Endpoints without selectors are left out.
    by_endpoint: Map<String, Selectors>,
    /// Maps a selector and an endpoint's name to the selector's position among those of the
    /// endpoint.
    positions: Map<(String, String), usize>,
}

impl SelectorIndex {
    /// Replaces the selectors of an endpoint.
    pub(crate) fn set(&mut self, endpoint: &str, selectors: Selectors) {
        let key = |selector: &String| (selector.clone(), endpoint.to_owned());
        let old_selectors = self.by_endpoint.remove(endpoint).unwrap_or_default();
        for selector in old_selectors.as_slice() {
            self.positions.remove(&key(selector));
        }
        // In reverse, so that a repeated selector keeps its first position.
        for (position, selector) in selectors.as_slice().iter().enumerate().rev() {
            self.positions.insert(key(selector), position);
        }
        if !selectors.as_slice().is_empty() {
            self.by_endpoint.insert(endpoint.to_owned(), selectors);
        }
    }

    /// The names of the endpoints that have `selector`, each with the selector's position.
    pub(crate) fn endpoints_with(&self, selector: &str) -> impl Iterator<Item = (&String, usize)> {
        let entries = self.positions.from(&(selector.to_owned(), String::new()));
        let entries = entries.take_while(move |((other, _), _)| other == selector);
        entries.map(|((_, endpoint), position)| (endpoint, *position))
    }
}

impl Model {
    /// The selectors of the local endpoints that have any, by endpoint name.
    pub fn selectors(&self) -> &Map<String, Selectors> {
        &self.selector_index.by_endpoint
    }

    /// The selectors of a local endpoint.
    pub fn selectors_of(&self, endpoint: &str) -> &[String] {
        self.selectors().get(endpoint).map(Selectors::as_slice).unwrap_or_default()
    }
}
