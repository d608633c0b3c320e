//! `heddle replay`: runs an offline replay and prints its summary.

use std::io::BufWriter;

use diagnostics::replay::{self, Error, Options};

use super::args::Replay;
use super::{Failure, print};

pub(super) fn run(arguments: Replay) -> Result<(), Failure> {
    let Replay { config, input: inputs, out, json } = arguments;
    let mut stdout = BufWriter::new(std::io::stdout().lock());
    let summary = replay::run(&Options { config, inputs, out, json }, &mut stdout)?;
    drop(stdout);
    if json { Ok(()) } else { print(summary) }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Config(report) => report.into(),
            Error::NoPort { .. } | Error::Overwritten(_) => Self::wrong(error.to_string()),
            _ => Self::from_error(error),
        }
    }
}
