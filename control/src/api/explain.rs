//! `/v1/explain`: simulates a packet.
//!
//! The control thread only takes a snapshot of the state; the simulation runs on a blocking thread.

use hyper::StatusCode;
use serde_json::Value;

use super::Api;
use super::answer::Answer;
use crate::explain::{Error, Question, Scene};

impl Api {
    /// Explains what becomes of a packet that nobody sends.
    pub(super) async fn explain(&self, body: Value) -> Result<Answer, Answer> {
        let question: Question = serde_json::from_value(body)
            .map_err(|error| Answer::refusal(StatusCode::BAD_REQUEST, error.to_string()))?;
        let scene = Scene::of(self.daemon.borrow().switch());
        let explained = tokio::task::spawn_blocking(move || scene.explain(&question)).await;
        let failed = |error: String| Answer::refusal(StatusCode::INTERNAL_SERVER_ERROR, error);
        match explained.map_err(|error| failed(error.to_string()))? {
            Ok(explanation) => Ok(Answer::ok(explanation)),
            Err(Error::Refused(refusal)) => {
                Err(Answer::refusal(StatusCode::UNPROCESSABLE_ENTITY, refusal.to_string()))
            }
            Err(error) => Err(failed(error.to_string())),
        }
    }
}
