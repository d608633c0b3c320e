//! Generates a release's compatibility fixtures by running that release's binary. README.md says
//! how to run this program.

#[path = "../tests/end_to_end/released/guest.rs"]
mod guest;
#[expect(dead_code, reason = "the tests use the rest")]
#[path = "../tests/end_to_end/released/hosts.rs"]
mod hosts;
#[path = "../tests/end_to_end/released/interface.rs"]
mod interface;
mod machines;
#[expect(dead_code, reason = "the tests use the rest")]
#[path = "../tests/end_to_end/released/release.rs"]
mod release;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use hosts::{Host, HostPair, SECOND_ADDRESS};
use interface::Names;
use release::{Release, fixtures_named};
use serde_json::Value;
use tests::{stdout_of, write_script};

const POST_SNAPSHOT_COMMANDS: &str = "\
network create late --driver overlay
endpoint create late --network late --kind memory
service create late --network late --port 9090:90 --backend late
service create removed --network late --port 9091:90
service rm removed
network create removed --driver overlay
network rm removed
cluster pools --set 10.128.0.0/11=24
cluster token --rotate
cluster rotate-keys
cluster demote host-b";
/// After this time, ports are up and every metric has a sample.
const SETTLE_TIME: Duration = Duration::from_secs(10);

fn main() {
    let release =
        Release::load(&std::env::args().nth(1).expect("usage: generate-released RELEASE"));
    let binary = release.binary();
    std::env::set_current_dir(release.fixture(".")).unwrap();
    let faketime_script = faketime_wrapper(&binary);

    machines::write_archives(&binary);
    write_names("commands.txt", &interface::cli_names(&binary));
    write_schemas(&release, &binary);
    write_standalone(&release, &faketime_script);
    write_manager(&release, &faketime_script);

    let pair = HostPair::new(&release);
    start_from_archive("standalone", &pair, &binary).stop();
    drop(pair);
    let pair = HostPair::new(&release);
    let host = start_from_archive("manager", &pair, &binary);
    let (token, deadline) = (host.token(), Instant::now() + 2 * SETTLE_TIME);
    let check_deadline =
        |_: &Names| if Instant::now() < deadline { Err(String::new()) } else { Ok(()) };
    let (metrics, _) = pair.metrics_in_use(&host, &token, check_deadline);
    write_names("metrics.txt", &metrics);
    fs::write("manager-token.txt", token + "\n").unwrap();
}

/// A script that runs the binary with its clock ten years back. Every certificate, key and timer in
/// the fixtures has then expired already, so the tests do the same on any date.
fn faketime_wrapper(binary: &Path) -> PathBuf {
    let script = binary.with_extension("backdated");
    let library =
        format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    assert!(Path::new(&library).exists(), "install the package libfaketime");
    let faketime_env = format!("LD_PRELOAD={library} FAKETIME=-10y FAKETIME_DONT_FAKE_MONOTONIC=1");
    write_script(&script, &format!("{faketime_env} exec '{}' \"$@\"", binary.display()))
}

fn write_schemas(release: &Release, binary: &Path) {
    for name in ["config", "api"] {
        let (file, text) =
            (format!("schema-{name}.json"), stdout_of(Command::new(binary).args(["schema", name])));
        fs::write(&file, &text).unwrap();
        stdout_of(Command::new("gzip").args(["-9", "--no-name", "--force", &file]));
        if name == "config" {
            check_every_key(release, binary, &serde_json::from_str(&text).unwrap());
        }
    }
}

/// Checks that the released binary accepts every-key.toml, and that each key of its schema appears
/// in the every-key.toml of some release. One file is not enough, because some keys exclude each
/// other.
fn check_every_key(release: &Release, binary: &Path, schema: &Value) {
    release.check_configuration(binary);
    let configs = fixtures_named("every-key.toml").map(|file| fs::read_to_string(file).unwrap());
    let used_keys: Names = configs
        .flat_map(|text| interface::key_paths(&toml::from_str(&text).unwrap(), ""))
        .collect();
    let keys = interface::schema_names(schema).into_iter().filter(|name| !name.contains(' '));
    let missing_keys: Vec<_> =
        keys.filter(|key| !used_keys.contains(&key.replace("[]", ""))).collect();
    assert!(missing_keys.is_empty(), "every-key.toml lacks {missing_keys:?}");
}

fn write_standalone(release: &Release, binary: &Path) {
    let pair = HostPair::new(release);
    let host = pair.start_first(binary);
    host.create_objects();
    sleep(SETTLE_TIME);
    host.stop();
    write_archive("standalone", &pair.state_dir());
}

/// A host takes a Raft snapshot when it becomes a manager. `host-a` is promoted late, so that both
/// its snapshot and the log after it hold members, networks, addresses and published ports.
fn write_manager(release: &Release, binary: &Path) {
    let pair = HostPair::new(release);
    let (host, founder) =
        (pair.start_first(binary), pair.start_second("host-b", SECOND_ADDRESS, binary));
    host.join(&founder.init_cluster(), SECOND_ADDRESS);
    host.create_objects();
    pair.attach_client(&founder);
    founder.run("cluster pools --set 10.128.0.0/12=24");
    founder.run("cluster promote host-a");
    host.wait_for_members(|member| member.decides);
    sleep(SETTLE_TIME);
    for command in POST_SNAPSHOT_COMMANDS.lines() {
        host.run_until_accepted(command);
    }
    sleep(SETTLE_TIME);
    host.stop();
    founder.stop();
    write_archive("manager", &pair.state_dir());
}

fn write_archive(name: &str, directory: &Path) {
    let tar_options =
        ["--sort=name", "--mtime=@0", "--use-compress-program=gzip -9 --no-name", "-cf"];
    stdout_of(
        Command::new("tar")
            .args(tar_options)
            .arg(format!("{name}.tar.gz"))
            .arg("-C")
            .arg(directory)
            .arg("."),
    );
}

/// Starts the released binary from an archived state directory, as the tests start the current
/// binary, and records its objects.
fn start_from_archive<'s>(name: &str, pair: &'s HostPair, binary: &Path) -> Host<'s> {
    fs::create_dir(pair.state_dir()).unwrap();
    stdout_of(
        Command::new("tar").args(["-xzf", &format!("{name}.tar.gz"), "-C"]).arg(pair.state_dir()),
    );
    let host = pair.start_first(binary);
    sleep(SETTLE_TIME);
    let objects = host.fetch_objects().unwrap();
    let json_members: Vec<_> =
        objects.iter().map(|(route, body)| format!("\"{route}\": {body}")).collect();
    fs::write(format!("{name}.json"), format!("{{\n{}\n}}\n", json_members.join(",\n"))).unwrap();
    host
}

fn write_names(file: &str, names: &Names) {
    fs::write(file, names.iter().flat_map(|name| [name, "\n"]).collect::<String>()).unwrap();
}
