//! heddle directly on a NIC: overlays, published ports, parents, and restarts.

use crate::rig::{Guest, Heddle, Lan, Session};

cases! { |guest|
    overlay: run_overlay(&Lan::new(guest).bring_up()),
    parent: run_parent(&Lan::new(guest).bring_up()),
}

/// Publishing a port must not switch the underlay to AF_XDP. The kernel serves the port, even if
/// the NIC supports zero-copy.
pub(crate) fn published(guest: &Guest) {
    let lan = Lan::new(guest).bring_up();
    if guest.machine.has_zero_copy() { run_published(&lan) } else { run_without_af_xdp(&lan) }
}

/// The host's own TCP session survives every start and stop, and heddle resumes in the same mode.
pub(crate) fn restarts(guest: &Guest) {
    let lan = Lan::new(guest).with_af_xdp().bring_up();
    let configuration = lan.overlay_toml() + &lan.service_toml();
    let session = Session::open(lan.host_address());

    let heddle = Heddle::start(guest, &configuration);
    lan.check_published(&heddle);
    session.check("the start");
    let mode = heddle.io_mode().unwrap();

    heddle.kill("KILL");
    session.check("SIGKILL");

    let heddle = Heddle::start(guest, &configuration);
    lan.check_published(&heddle);
    session.check("the restart");

    heddle.upgrade();
    lan.check_published_and_overlay(&heddle);
    lan.expect_mode(&heddle, |new_mode| new_mode == mode);
    session.check("the upgrade");

    heddle.stop();
    session.check("the stop");
}

pub(super) fn run_overlay(lan: &Lan) {
    let heddle = Heddle::start(lan.guest, &lan.overlay_toml());
    lan.check_overlay();
    lan.check_mode(&heddle);
    heddle.stop();
}

pub(super) fn run_published(lan: &Lan) {
    let heddle = Heddle::start(lan.guest, &(lan.overlay_toml() + &lan.service_toml()));
    lan.check_published_and_overlay(&heddle);
    lan.check_mode(&heddle);
    heddle.stop();
}

pub(super) fn run_parent(lan: &Lan) {
    let settings = format!(r#"driver = "bridge", parent = "{}""#, lan.device);
    let heddle = Heddle::start(lan.guest, &lan.parent_toml(&settings));
    lan.check_parent();
    lan.check_mode(&heddle);
    heddle.stop();
}

/// The overlay uses UDP sockets before and after a port is published, and the host's kernel serves
/// that port.
pub(super) fn run_without_af_xdp(lan: &Lan) {
    let heddle = lan.start_overlay_then_publish();
    lan.check_published_and_overlay(&heddle);
    lan.expect_mode(&heddle, |mode| mode.starts_with("udp"));
    heddle.stop();
}
