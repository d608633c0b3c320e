//! Released items that heddle no longer uses. `tests/released` lists what has to stay.
#![allow(deprecated)]

use cluster::Health;
use config::{Config, ConfigFile, Host};
use model::PlanError;
use model::objects::Model;
use netdev::netlink;
use switch::Switch;

use crate::{Device, Node, Setup, assumed_configuration, plan_first_start};

#[deprecated = "use `assumed_configuration`"]
#[doc(hidden)]
pub fn assumed_config() -> Config {
    Config::from(&assumed_configuration())
}

#[deprecated = "use `plan_first_start`"]
#[doc(hidden)]
pub fn plan(config: &Config) -> Result<model::Model, Vec<PlanError>> {
    Ok((&plan_first_start(&config.into())?).into())
}

#[deprecated = "use `plan_first_start`"]
#[doc(hidden)]
pub fn plan_file(file: ConfigFile) -> Result<model::Model, Vec<PlanError>> {
    Ok((&plan_first_start(&(&file).into())?).into())
}

#[doc(hidden)]
impl Node {
    #[deprecated = "use `of_host`"]
    pub fn new(host: &Host, cluster: Option<Health>) -> Self {
        Self::of_host(&host.into(), cluster)
    }
}

#[doc(hidden)]
impl Setup {
    #[deprecated = "use `running` or `predict`"]
    pub fn new(config: &Config, model: &Model, devices: Vec<Device>, is_member: bool) -> Self {
        Self::build(&config.into(), model, devices, false, is_member)
    }

    #[deprecated = "use `running`"]
    pub fn of_switch(
        config: &Config,
        switch: &Switch,
        devices: Vec<Device>,
        is_member: bool,
    ) -> Self {
        Self::running(&config.into(), switch, devices, is_member)
    }

    #[deprecated = "use `predict`"]
    pub fn predicted(
        config: &Config,
        model: &Model,
        is_assumed: bool,
    ) -> Result<Self, netlink::Error> {
        Self::predict(&config.into(), model, is_assumed)
    }
}
