//! `/v1/cluster/*`: admin commands, passed to the cluster thread. The control thread does other
//! work while the managers respond.

use hyper::{Method, StatusCode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Api;
use super::answer::Answer;
use super::peer::Role;
use crate::cluster::allocations::Pool;
use crate::cluster::roster::{self, Role::Manager};
use crate::cluster::{Error, Order, Outcome, Seed};

/// The body of `join`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Join {
    token: String,
    /// A manager's address. Default: the managers listed in the configuration file.
    manager: Option<Seed>,
}

/// The body of `leave`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Leave {
    #[serde(default)]
    force: bool,
}

/// The body of `token`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Token {
    role: roster::Role,
    #[serde(default)]
    rotate: bool,
}

/// The body of `appoint`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Appoint {
    host: String,
    role: roster::Role,
}

/// The body of `pools`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Pools {
    pools: Vec<Pool>,
}

/// The body of `dismiss`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Dismiss {
    host: String,
}

impl Api {
    /// Does what is asked of the cluster: `action` is the rest of the path.
    pub(super) async fn cluster(
        &self,
        method: &Method,
        action: &str,
        body: Value,
        role: Role,
    ) -> Result<Answer, Answer> {
        let order = self.order(method, action, body)?;
        // A manager knows all that the others do, their secrets too.
        let makes_manager = matches!(order, Order::Token(Manager, _) | Order::Appoint(_, Manager));
        if makes_manager && role < Role::Root {
            let sentence = "permission denied: adding a manager requires root";
            return Err(Answer::refusal(StatusCode::FORBIDDEN, sentence));
        }
        // Nobody else waits for the daemon meanwhile.
        let outcome = self.daemon.borrow().cluster().order(order);
        match outcome.await.unwrap_or(Err(Error::Ended)) {
            Ok(Outcome::Done) => Ok(Answer::ok(json!({}))),
            Ok(Outcome::Usage(usage)) => Ok(Answer::ok(json!({ "usage": usage }))),
            Ok(Outcome::Token(token)) => Ok(Answer::ok(json!({ "token": token.to_string() }))),
            Err(error) => {
                let status = match error {
                    Error::NoHost(_) => StatusCode::NOT_FOUND,
                    Error::System(..) | Error::Ended => StatusCode::INTERNAL_SERVER_ERROR,
                    _ => StatusCode::CONFLICT,
                };
                Err(Answer::refusal(status, error.to_string()))
            }
        }
    }

    fn order(&self, method: &Method, action: &str, body: Value) -> Result<Order, Answer> {
        let own = || {
            let sentence =
                "a cluster needs an [underlay] with an address that other hosts can reach";
            let own = self.daemon.borrow().introduction();
            own.ok_or_else(|| Answer::refusal(StatusCode::CONFLICT, sentence))
        };
        Ok(match (method, action) {
            (&Method::POST, "init") => Order::Found(own()?),
            (&Method::POST, "join") => {
                let Join { token, manager } = read(body)?;
                let token = token.parse();
                let bad = |error: crate::cluster::token::BadToken| {
                    Answer::refusal(StatusCode::BAD_REQUEST, error.to_string())
                };
                let named = || self.daemon.borrow().seeds().to_vec();
                let seeds = manager.map_or_else(named, |manager| vec![manager]);
                if seeds.is_empty() {
                    let sentence = "no manager given: name one, or set `join` in [cluster]";
                    return Err(Answer::refusal(StatusCode::BAD_REQUEST, sentence));
                }
                Order::Join(own()?, token.map_err(bad)?, seeds)
            }
            (&Method::POST, "leave") => Order::Leave(read::<Leave>(body)?.force),
            (&Method::POST, "token") => {
                let Token { role, rotate } = read(body)?;
                Order::Token(role, rotate)
            }
            (&Method::POST, "appoint") => {
                let Appoint { host, role } = read(body)?;
                Order::Appoint(host, role)
            }
            (&Method::POST, "dismiss") => Order::Dismiss(read::<Dismiss>(body)?.host),
            (&Method::POST, "rotate-keys") => Order::RotateKeys,
            (&Method::GET, "pools") => Order::Usage,
            (&Method::POST, "pools") => Order::Configure(read::<Pools>(body)?.pools),
            (method, _) => {
                let error = format!("method {method} is not allowed for this path");
                return Err(Answer::refusal(StatusCode::METHOD_NOT_ALLOWED, error));
            }
        })
    }
}

fn read<T: for<'a> Deserialize<'a>>(body: Value) -> Result<T, Answer> {
    serde_json::from_value(body)
        .map_err(|error| Answer::refusal(StatusCode::BAD_REQUEST, error.to_string()))
}
