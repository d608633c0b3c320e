//! Warns about options that were given and have no effect.

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, Error, FromArgMatches};

/// The IDs of the options on the command line, as opposed to those that have their default. It adds
/// no option to its command, and must be the first field: clap removes the values that it has read.
#[derive(Debug)]
pub(super) struct GivenOptions(Vec<String>);

impl GivenOptions {
    pub(super) fn contains(&self, id: &str) -> bool {
        self.0.iter().any(|given| given == id)
    }

    /// Warns about each of the options `ids` that was given, if `condition` holds.
    pub(super) fn warn_if(&self, condition: bool, ids: &[&str], circumstance: &str) {
        for id in ids.iter().filter(|id| condition && self.contains(id)) {
            eprintln!("warning: --{} has no effect {circumstance}", id.replace('_', "-"));
        }
    }
}

impl FromArgMatches for GivenOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let ids = matches.ids().map(|id| id.as_str());
        let given = ids.filter(|id| matches.value_source(id) == Some(ValueSource::CommandLine));
        Ok(Self(given.map(str::to_owned).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for GivenOptions {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}
