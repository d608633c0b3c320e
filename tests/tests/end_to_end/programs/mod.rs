//! Runs real servers and clients from Debian over every network path, and expects the same results
//! with heddle as with the kernel.
//!
//! A case is a program with a workload. It runs on a Linux bridge with nftables, on heddle with
//! default settings, and on heddle with offload off. The outcomes must be equal. While connection
//! pools idle, heddle is stopped, killed and upgraded. Each path has a test with a selection of
//! cases, and an ignored one in [`full`] with all of them.

mod comparison;
mod local;
mod process;
mod program;
mod topology;
mod workload;

use comparison::compare;
use program::Program::{Dnsmasq, MariaDb, Nginx, OpenSsh, PostgreSql, Redis};
use topology::Path;
use workload::Case;
use workload::Workload::{Bulk, Greeting, ManyServers, Pool, Short};

/// Declares two tests per network path: one with the listed cases, and an ignored one with all
/// cases.
macro_rules! paths {
    ($($name:ident: $path:ident [$($program:ident $workload:ident),*];)*) => {
        $(#[test]
        fn $name() {
            compare(Path::$path, &[$(Case { program: $program, workload: $workload }),*]);
        })*

        mod full {
            use super::{Case, Path, compare};

            $(#[test]
            #[ignore = "every program with every workload: tests/run --full"]
            fn $name() {
                compare(Path::$path, &Case::all());
            })*
        }
    };
}

paths! {
    programs_work_between_two_containers: Direct [Redis Short, MariaDb Greeting, Nginx Bulk, Dnsmasq ManyServers];
    programs_work_through_a_vip_with_one_backend: Vip [MariaDb Greeting, Redis Short, OpenSsh Bulk];
    programs_work_through_a_vip_with_three_backends: BalancedVip [
        Nginx Short, Nginx Pool, MariaDb Pool, Redis Pool, Dnsmasq Pool, Dnsmasq ManyServers
    ];
    programs_work_through_a_published_port_from_the_host: PublishedFromHost [PostgreSql Short, PostgreSql Bulk, Redis Bulk];
    programs_work_through_a_published_port_from_the_lan: PublishedFromLan [Redis Pool, MariaDb Short, MariaDb Bulk, Dnsmasq Short];
    programs_work_through_egress_nat: Egress [Nginx Short, OpenSsh Greeting, OpenSsh Bulk, Dnsmasq ManyServers];
    programs_work_over_an_overlay: Overlay [MariaDb Short, OpenSsh Pool, PostgreSql Pool, Nginx Bulk];
    programs_work_over_an_encrypted_overlay: EncryptedOverlay [Redis Short, MariaDb Greeting, OpenSsh Bulk, Dnsmasq Short];
}
