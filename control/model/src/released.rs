//! Released items that heddle no longer uses. `tests/released` lists what has to stay.

mod methods;

#[doc(hidden)]
impl crate::Desired {
    pub fn route(&mut self, routings: &config::Routings) {
        for (_, definition) in &mut self.networks {
            if let Some(routing) = routings.get(&definition.network.name) {
                definition.routing = routing.clone();
            }
        }
    }
}
