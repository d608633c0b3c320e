//! Reads JSON request bodies, with a size limit and a timeout.

use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::StatusCode;
use hyper::body::Body;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::CLIENT_TIMEOUT;
use super::response::ApiResponse;

pub(crate) const MAX_BODY_BYTES: usize = 1 << 20;

/// Reads a body as JSON, whatever its content type. An empty body is an empty object.
pub(crate) async fn read_json<B>(body: B, limit_bytes: usize) -> Result<Value, ApiResponse>
where
    B: Body,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let collect = Limited::new(body, limit_bytes).collect();
    let bytes = match tokio::time::timeout(CLIENT_TIMEOUT, collect).await {
        Err(_) => {
            let message = format!("request body not received within {CLIENT_TIMEOUT:?}");
            return Err(ApiResponse::error(StatusCode::REQUEST_TIMEOUT, message));
        }
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            let message = format!("request body exceeds {limit_bytes} bytes");
            return Err(ApiResponse::error(StatusCode::PAYLOAD_TOO_LARGE, message));
        }
        Ok(Err(error)) => return Err(ApiResponse::bad_request(error)),
        Ok(Ok(collected)) => collected.to_bytes(),
    };
    if bytes.trim_ascii().is_empty() {
        return Ok(Value::Object(serde_json::Map::new()));
    }
    serde_json::from_slice(&bytes)
        .map_err(|error| ApiResponse::bad_request(format!("the body is not JSON: {error}")))
}

/// Converts a body to the request's type; a mismatch is status 400.
pub(crate) fn parse<T: DeserializeOwned>(body: Value) -> Result<T, ApiResponse> {
    serde_json::from_value(body).map_err(ApiResponse::bad_request)
}
