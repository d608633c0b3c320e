//! Runs a release's `machines.txt`, and archives the files that its binary has written on each
//! machine.

use tests::prelude::*;

use super::write_archive;

const ARCHIVED_HOSTS: [&str; 3] = ["host-a", "host-b", "host-c"];
/// The release's files that the script finds in `/etc`, by the number of the host.
const CONFIGURATIONS: [(usize, &str); 2] = [(0, "machine.toml"), (2, "site.toml")];
/// The daemon is stopped first, so that the files are those of one moment, as after a power failure.
const COPY_FILES: &str = "kill -STOP $(cat /run/heddle.pid) && mkdir /var/lib/recorded && cd / &&
    cp -a --parents $(ls -d etc/heddle var/lib/heddle usr/local/lib/heddle 2> /dev/null) var/lib/recorded";

pub(crate) fn write_archives(binary: &Path) {
    assert_eq!(heddle().canonicalize().unwrap(), binary, "set HEDDLE to the released binary");
    let testbed = Testbed::<Lan<4>>::lan();
    for (host, file) in CONFIGURATIONS {
        fs::copy(file, testbed.disk(host).join("etc").join(file)).unwrap();
    }
    let archived_hosts = &testbed.hosts[..ARCHIVED_HOSTS.len()];
    archived_hosts.iter().for_each(Machine::start_docker);
    let script = fs::read_to_string("machines.txt").unwrap();
    let mut output = String::new();
    for line in script.lines().filter(|line| line.starts_with("host-")) {
        let (prompt, command) = line.split_once(' ').unwrap();
        let host = &testbed.hosts[usize::from(prompt.as_bytes()["host-".len()] - b'a')];
        let command = command.replace("OUTPUT", &output);
        println!("{prompt} {command}");
        match prompt.chars().last() {
            Some('&') => host.spawn(command.split(' ').next().unwrap(), &command),
            Some('?') => output = host.retry(&command),
            _ => output = host.run(&command),
        }
    }
    for (number, name) in ARCHIVED_HOSTS.into_iter().enumerate() {
        testbed.hosts[number].run(COPY_FILES);
        write_archive(name, &testbed.disk(number).join("lib/recorded"));
    }
    for host in archived_hosts {
        host.run("kill -CONT $(cat /run/heddle.pid)");
        host.remove_containers();
    }
}
