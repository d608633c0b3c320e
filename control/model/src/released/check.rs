//! The items of [`check`](crate::check) that have the released types.

use std::fmt;
use std::path::Path;

use config::policy::{AccessRule, Policy};
use config::{Config, Configuration, Report};
use dataplane::ids::SegmentId;

use super::model::Model;
use super::objects::Endpoint;
use crate::check::{CheckedFile, check_file, unmatched_subjects};
use crate::objects;

#[doc(hidden)]
#[deprecated = "use `CheckedFile`"]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Summary {
    pub file: String,
    pub config: Config,
    pub model: Model,
}

#[doc(hidden)]
#[deprecated = "use `check_file`"]
pub fn check(path: &Path) -> Result<Summary, Report> {
    let CheckedFile { file, config, model } = check_file(&Configuration::load(path)?, path)?;
    Ok(Summary { file, config: (&config).into(), model: (&model).into() })
}

#[doc(hidden)]
#[deprecated = "use `unmatched_subjects`"]
pub fn unknown_subjects(
    model: &objects::Model,
    segment: SegmentId,
    owner: Option<&Endpoint>,
    policy: &Policy,
    rule: &AccessRule,
) -> Vec<String> {
    let owner = owner.map(|owner| owner.complete(model));
    unmatched_subjects(model, segment, owner.as_ref(), policy, rule)
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let config = (&self.config).into();
        CheckedFile { file: self.file.clone(), config, model: (*self.model).clone() }.fmt(f)
    }
}
