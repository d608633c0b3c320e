//! API responses: a status with JSON or a stream, and the mapping of daemon errors to statuses.

use std::fmt::Display;
use std::pin::Pin;
use std::slice;
use std::task::{Context, Poll};

use base::unix_socket::access::Role;
use config::Problem;
use daemon::Error;
use http_body_util::{Either, Full};
use hyper::body::{Body, Bytes, Frame};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Response, StatusCode};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::mpsc::Receiver;

pub(crate) const NDJSON_TYPE: &str = "application/x-ndjson";

/// The result of a request handler. Both variants are HTTP responses, so that handlers can use `?`.
pub(crate) type Reply = Result<ApiResponse, ApiResponse>;

pub(crate) struct ApiResponse {
    status: StatusCode,
    contents: Contents,
}

enum Contents {
    Json(Value),
    /// A streamed body and its content type.
    Stream(Stream, &'static str),
}

/// A streamed body, which ends when its sender is dropped.
pub(crate) struct Stream(pub(crate) Receiver<Bytes>);

impl ApiResponse {
    pub(crate) fn ok(body: impl Serialize) -> Self {
        Self::with_json(StatusCode::OK, body)
    }

    /// Status 200 with an empty object.
    pub(crate) fn empty() -> Self {
        Self::ok(json!({}))
    }

    pub(crate) fn with_json(status: StatusCode, body: impl Serialize) -> Self {
        match serde_json::to_value(body) {
            Ok(body) => Self { status, contents: Contents::Json(body) },
            Err(error) => Self::internal(format!("cannot encode response: {error}")),
        }
    }

    pub(crate) fn stream(content_type: &'static str, chunks: Receiver<Bytes>) -> Self {
        Self { status: StatusCode::OK, contents: Contents::Stream(Stream(chunks), content_type) }
    }

    pub(crate) fn error(status: StatusCode, error: impl Display) -> Self {
        Self::with_problems(status, error.to_string(), &[])
    }

    pub(crate) fn bad_request(error: impl Display) -> Self {
        Self::error(StatusCode::BAD_REQUEST, error)
    }

    pub(crate) fn conflict(error: impl Display) -> Self {
        Self::error(StatusCode::CONFLICT, error)
    }

    pub(crate) fn internal(error: impl Display) -> Self {
        Self::error(StatusCode::INTERNAL_SERVER_ERROR, error)
    }

    pub(crate) fn method_not_allowed(method: &Method) -> Self {
        let error = format!("method {method} is not allowed for this path");
        Self::error(StatusCode::METHOD_NOT_ALLOWED, error)
    }

    pub(crate) fn forbidden(required_role: Role) -> Self {
        let error = match required_role {
            Role::Root => "permission denied: this request requires root",
            Role::Admin => {
                "permission denied: this request requires root or the group heddle; other users \
                 have read-only access, without packet contents"
            }
            Role::Viewer | Role::Stranger => {
                "permission denied: the API requires root or the group heddle or heddle-view"
            }
        };
        Self::error(StatusCode::FORBIDDEN, error)
    }

    fn with_problems(status: StatusCode, error: String, problems: &[Problem]) -> Self {
        Self::with_json(status, json!({ "error": error, "problems": problems }))
    }

    pub(crate) fn json_mut(&mut self) -> Option<&mut Value> {
        match &mut self.contents {
            Contents::Json(body) => Some(body),
            Contents::Stream(..) => None,
        }
    }

    /// The text of an error response.
    pub(crate) fn message(&self) -> Option<&str> {
        match &self.contents {
            Contents::Json(body) => body["error"].as_str(),
            Contents::Stream(..) => None,
        }
    }

    /// Applies `change` to every string in a JSON body, including object keys.
    pub(crate) fn map_strings(mut self, change: impl Fn(&str) -> String) -> Self {
        let Some(body) = self.json_mut() else { return self };
        let mut to_visit = vec![body];
        while let Some(value) = to_visit.pop() {
            match value {
                Value::String(text) => *text = change(text),
                Value::Array(items) => to_visit.extend(items),
                Value::Object(fields) => {
                    let old_fields = std::mem::take(fields).into_iter();
                    fields.extend(old_fields.map(|(key, value)| (change(&key), value)));
                    to_visit.extend(fields.values_mut());
                }
                _ => {}
            }
        }
        self
    }

    pub(crate) fn is_stream(&self) -> bool {
        matches!(self.contents, Contents::Stream(..))
    }

    pub(crate) fn into_response(self) -> Response<Either<Full<Bytes>, Stream>> {
        let (kind, body) = match self.contents {
            Contents::Json(json) => ("application/json", Either::Left(format!("{json}\n").into())),
            Contents::Stream(stream, kind) => (kind, Either::Right(stream)),
        };
        let mut response = Response::new(body);
        *response.status_mut() = self.status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        response
    }
}

impl From<Error> for ApiResponse {
    fn from(error: Error) -> Self {
        let (status, problems) = match &error {
            Error::Config(report) => (StatusCode::UNPROCESSABLE_ENTITY, &report.problems[..]),
            Error::Invalid { problems, .. } => (StatusCode::UNPROCESSABLE_ENTITY, &problems[..]),
            Error::Clash { problem, .. } | Error::Disconnects { problem, .. } => {
                (StatusCode::CONFLICT, slice::from_ref(&**problem))
            }
            Error::NotFound { .. } | Error::NoBackend { .. } => (StatusCode::NOT_FOUND, &[][..]),
            Error::Exists { .. }
            | Error::Occupied { .. }
            | Error::OwnedByFile { .. }
            | Error::OwnedByCluster(_)
            | Error::SharedNetwork(_)
            | Error::Unshareable { .. }
            | Error::OwnedByHost { .. }
            | Error::OwnedBySwarm(_)
            | Error::Renamed { .. }
            | Error::InUse { .. }
            | Error::NothingToConfirm
            | Error::LateConfirmation
            | Error::UnconfirmableState
            | Error::Keys(_)
            | Error::Plan(_) => (StatusCode::CONFLICT, &[][..]),
            Error::State(_)
            | Error::SharedLink(_)
            | Error::Store(_)
            | Error::Switch(_)
            | Error::Identity(_)
            | Error::Agreement(_)
            | Error::Cluster(_) => {
                tracing::error!(error = error.to_string(), "a request failed");
                return Self::internal(error);
            }
        };
        Self::with_problems(status, error.to_string(), problems)
    }
}

impl Body for Stream {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        self.0.poll_recv(context).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    }
}
