//! `/v1/explain`: simulates a packet.
//!
//! The control thread only takes a snapshot of the state; the simulation runs on a blocking thread.

use diagnostics::explain::{Error, Question, Simulator};
use hyper::StatusCode;
use serde_json::Value;

use super::response::ApiResponse;
use super::{Api, body};

impl Api {
    /// Explains what becomes of a packet that nobody sends.
    pub(crate) async fn explain(&self, body: Value) -> Result<ApiResponse, ApiResponse> {
        let question: Question = body::parse(body)?;
        let scene = Simulator::of(self.daemon.borrow().switch());
        let explained = tokio::task::spawn_blocking(move || scene.explain(&question)).await;
        let failed = |error: String| ApiResponse::refusal(StatusCode::INTERNAL_SERVER_ERROR, error);
        match explained.map_err(|error| failed(error.to_string()))? {
            Ok(explanation) => Ok(ApiResponse::ok(explanation)),
            Err(Error::Refused(refusal)) => {
                Err(ApiResponse::refusal(StatusCode::UNPROCESSABLE_ENTITY, refusal.to_string()))
            }
            Err(error) => Err(failed(error.to_string())),
        }
    }
}

#[cfg(test)]
mod tests {
    use daemon::Kind;
    use daemon::testing::TestDaemon;
    use diagnostics::explain::{Flow, Packet};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_running_heddle_is_asked_and_nothing_of_it_changes() {
        let objects = "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\nanti_spoof = false\n";
        let mut world = TestDaemon::new(objects);
        for name in ["a", "b"] {
            let endpoint = json!({ "network": "web", "name": name, "kind": "memory" });
            world.daemon.create(Kind::Endpoint, endpoint).unwrap();
        }
        let scene = Simulator::of(world.daemon.switch());
        let (source, destination) = ("a".parse().unwrap(), "b:80".parse().unwrap());
        let protocol = serde_json::from_value(json!("tcp")).unwrap();
        let flow = Flow { protocol, source, destination, payload: 0, vlan: None };
        let explained =
            scene.explain(&Question { from: None, packet: Packet::Flow(flow) }).unwrap();
        assert_eq!(explained.to, ["b"], "{}", explained.text);
        // Its address was learned, but not by the running one.
        assert!(explained.text.contains("learn"), "{}", explained.text);
        let plane = &world.daemon.switch().plane;
        assert!(plane.fdb().is_empty());
        assert_eq!(plane.connections().iter(plane.now().tick()).count(), 0);
    }
}
