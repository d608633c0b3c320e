//! `/v1/explain`: simulates a packet.
//!
//! The control thread only takes a snapshot of the state; the simulation runs on a blocking thread.

use diagnostics::explain::{Error, Explanation, Question, Simulator};
use hyper::StatusCode;
use serde_json::Value;

use super::response::{ApiResponse, Reply};
use super::{Api, body};

impl Api {
    pub(crate) async fn explain(&self, body: Value) -> Reply {
        let query: Question = body::parse(body)?;
        let floating = self.daemon.borrow().floating_reports().into_iter();
        let holders = floating.filter(|it| !it.is_held_here).map(|it| (it.address, it.holder));
        let simulator =
            Simulator::of(self.daemon.borrow().switch()).with_other_holders(holders.collect());
        let labels = crate::names::local(&self.daemon.borrow());
        let result = tokio::task::spawn_blocking(move || simulator.explain(&query)).await;
        match result.map_err(ApiResponse::internal)? {
            Ok(explanation) => Ok(ApiResponse::ok(Explanation {
                text: labels.replace(&explanation.text),
                ..explanation
            })),
            Err(Error::Refused(reason)) => {
                let reason = labels.replace(&reason.to_string());
                Err(ApiResponse::error(StatusCode::UNPROCESSABLE_ENTITY, reason))
            }
            Err(error) => Err(ApiResponse::internal(error)),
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
    fn simulating_a_packet_does_not_change_the_live_tables() {
        let config_text = "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\nanti_spoof = false\n";
        let mut fixture = TestDaemon::new(config_text);
        for name in ["a", "b"] {
            let endpoint = json!({ "network": "web", "name": name, "kind": "memory" });
            fixture.daemon.create(Kind::Endpoint, endpoint).unwrap();
        }
        let simulator = Simulator::of(fixture.daemon.switch());
        let (source, destination) = ("a".parse().unwrap(), "b:80".parse().unwrap());
        let protocol = serde_json::from_value(json!("tcp")).unwrap();
        let flow = Flow { protocol, source, destination, payload: 0, vlan: None };
        let explanation =
            simulator.explain(&Question { from: None, packet: Packet::Flow(flow) }).unwrap();
        assert_eq!(explanation.to, ["b"], "{}", explanation.text);
        // The simulation learns the source MAC address, but the live MAC table stays empty.
        assert!(explanation.text.contains("learn"), "{}", explanation.text);
        let plane = &fixture.daemon.switch().plane;
        assert!(plane.fdb().is_empty());
        assert_eq!(plane.connections().iter(plane.now().tick()).count(), 0);
    }
}
