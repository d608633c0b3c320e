//! Every lifecycle event of the daemon under every kind of traffic, on a host alone and in a
//! cluster.
//!
//! [`probe`]s run on all [`route`]s of a [`site`] while [`event`]s hit one host, in the order that
//! `HEDDLE_SEED` selects. After each event, [`check`] compares what the probes saw with the table
//! in [`costs`].

mod check;
mod costs;
mod daemon;
mod event;
mod probe;
mod route;
mod site;
mod wiretap;

use tests::prelude::*;

use check::Observer;
pub(crate) use event::Event;
pub(crate) use site::Layout;
use site::{Role, Site};

test_cases! {
    a_host_alone: Scenario::shuffled(Layout::Alone, Event::SHORT.to_vec()).with_service_flows().run(),
    a_host_in_a_cluster: Scenario::shuffled(Layout::Cluster, Event::SHORT.to_vec()).run(),
}

mod full {
    use super::*;

    test_cases! {
        #[ignore = "it takes minutes: tests/run lifecycle"]
        a_host_alone: long_form(Layout::Alone).run(),
        #[ignore = "it takes minutes: tests/run lifecycle"]
        a_host_in_a_cluster: long_form(Layout::Cluster).with_service_flows().run(),
    }

    fn long_form(layout: Layout) -> Scenario {
        Scenario::shuffled(layout, [Event::SHORT.repeat(3), vec![Event::LongStop]].concat())
    }
}

/// One run of the test.
#[derive(Debug)]
pub(crate) struct Scenario {
    pub(crate) layout: Layout,
    /// The binary with which all hosts start.
    pub(crate) binary: PathBuf,
    /// Whether the kernel opens connections to services before the first event, as on a busy host.
    pub(crate) has_service_flows: bool,
    pub(crate) events: Vec<Event>,
}

impl Scenario {
    pub(crate) fn run(&self) {
        let role = Random::new(seed()).choose(&[Role::Manager, Role::Worker]);
        println!("HEDDLE_SEED={}: {role:?}, {self:?}", seed());
        let mut site = Site::start(self.layout, role, &self.binary);
        let mut observer = Observer::start(&mut site);
        if self.has_service_flows {
            site.start_service_flows();
        }
        let has_resumed = self.events.iter().all(|event| observer.observe(*event, &mut site));
        let violations = observer.finish();
        assert!(has_resumed && violations.is_empty(), "{}\n{}", violations.join("\n"), site.logs());
    }

    fn shuffled(layout: Layout, mut events: Vec<Event>) -> Self {
        let mut random = Random::new(seed());
        for last in (1..events.len()).rev() {
            events.swap(last, random.below(last + 1));
        }
        Self { layout, binary: heddle(), has_service_flows: false, events }
    }

    fn with_service_flows(self) -> Self {
        Self { has_service_flows: true, ..self }
    }
}

fn seed() -> u64 {
    env_number("HEDDLE_SEED", 67)
}
