//! A stack with two HTTPS services on two floating addresses, through faults and maintenance. The
//! gaps are figures, and so mean most on an idle machine.

use std::sync::{Arc, Mutex, Weak};

use super::*;

const ADDRESSES: [&str; 2] = ["192.0.2.50", "192.0.2.51"];
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
/// The image has only busybox, so the tasks run the host's nginx.
const SET_UP_NGINX: &str = r#"mkdir -p /etc/site && cd /etc/site &&
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=any -keyout key -out crt 2>&1 &&
for name in shop blog; do echo "daemon off; master_process off; pid /dev/null; events {} http { access_log off;
  client_body_temp_path /t1; proxy_temp_path /t2; fastcgi_temp_path /t3; uwsgi_temp_path /t4; scgi_temp_path /t5;
  server { listen 443 ssl; ssl_certificate /site/crt; ssl_certificate_key /site/key; return 200 '$name \$remote_addr'; } }
  user root root;" > $name.conf; done"#;
const SERVICE: &str = r#"
  NAME:
    image: web
    command: sh -c 'trap "sleep 2; exit" TERM; /host/usr/lib/*-linux-gnu/ld-linux* --library-path /host/usr/lib/*-linux-gnu /host/usr/sbin/nginx -e stderr -c /site/NAME.conf & wait'
    volumes: [/usr:/host/usr:ro, /etc/site:/site:ro, /etc/passwd:/etc/passwd:ro, /etc/group:/etc/group:ro]
    healthcheck: { test: "netstat -ltn | grep :443", interval: 1s, retries: 30 }
    deploy:
      replicas: 2
      restart_policy: { delay: 1s }
      update_config: { order: start-first, monitor: 1s, parallelism: 1 }
      labels:
        heddle.floating: ADDRESS
        heddle.port: ADDRESS:443:443
"#;

/// When each successful request to one address has ended.
type Log = Mutex<Vec<Instant>>;

struct Stack {
    logs: [Arc<Log>; 2],
    swarm: Swarm,
}

impl Stack {
    fn deploy() -> Self {
        let swarm = Swarm::start("manager");
        HOSTS.into_iter().for_each(|host| _ = swarm.host(host).run(SET_UP_NGINX));
        let names = ["shop", "blog"];
        let services =
            [0, 1].map(|it| SERVICE.replace("NAME", names[it]).replace("ADDRESS", ADDRESSES[it]));
        let network = "default: { driver: 'heddle:swarm', driver_opts: { encrypted: 'true' } }";
        let file = format!("services:{}networks:\n  {network}\n", services.concat());
        swarm.host(0).run(&format!("cat > /tmp/stack.yaml <<'END'\n{file}END"));
        swarm
            .host(0)
            .run("docker stack deploy --detach --resolve-image never -c /tmp/stack.yaml site");
        swarm.host(2).retry("heddle status | grep \"not in the cluster's range\"");
        swarm.host(0).run("heddle cluster settings --floating 192.0.2.50-192.0.2.59");
        let logs = [0, 1].map(|index| {
            let (log, netns) = (Arc::default(), swarm.router.reopen());
            let weak_log = Arc::downgrade(&log);
            thread::spawn(move || request_loop(&netns, ADDRESSES[index], names[index], &weak_log));
            log
        });
        let stack = Self { logs, swarm };
        stack.wait_for_service(&HOSTS);
        stack
    }

    /// Waits until all tasks run on these hosts, and both addresses have answered for a while.
    fn wait_for_service(&self, hosts: &[usize]) {
        let nodes = Vec::from_iter(hosts.iter().map(|host| host_name(*host))).join("|");
        self.swarm.host(hosts[0]).retry(&format!(
            "timeout 5 docker stack ps site -f desired-state=running --format '{{{{.Node}}}} {{{{.CurrentState}}}}' | grep -cE '({nodes}) Running' | grep -x 4"
        ));
        let started = Instant::now();
        wait_within("both services answer", RECOVERY_TIMEOUT, || {
            self.logs
                .iter()
                .all(|log| log.lock().unwrap().iter().filter(|it| **it > started).count() > 20)
        });
    }

    /// The holder of the first address, once these hosts agree that it is one of them.
    fn holder(&self, hosts: &[usize]) -> usize {
        let holder_at = |host: usize| {
            let status = self.swarm.host(host).try_run("heddle status --json").stdout;
            let status: Value = serde_json::from_slice(&status).ok()?;
            hosts.iter().copied().find(|it| status["floating"][0]["holder"] == host_name(*it))
        };
        within("the hosts agree on a holder", RECOVERY_TIMEOUT, || {
            let holder = holder_at(hosts[0])?;
            hosts.iter().all(|host| holder_at(*host) == Some(holder)).then_some(holder)
        })
    }

    /// Runs `event`, and prints the longest time without an answer at either address.
    fn measure(&mut self, name: &str, hosts: &[usize], event: impl FnOnce(&mut Self)) {
        let started = Instant::now();
        event(self);
        self.wait_for_service(hosts);
        let gaps = self.logs.iter().filter_map(|log| {
            let log = log.lock().unwrap();
            log.windows(2).filter(|pair| pair[1] > started).map(|pair| pair[1] - pair[0]).max()
        });
        println!("figure: {name}: the longest gap is {:.1?}", gaps.max().unwrap());
    }

    fn lose(&mut self, name: &str, host: usize) {
        self.measure(name, &other_hosts(host), |stack| stack.swarm.power_off(host));
        self.holder(&other_hosts(host));
        self.swarm.power_on(&[host]);
        self.wait_for_managers(host);
    }

    fn wait_for_managers(&self, host: usize) {
        self.swarm.wait_for_cluster(host, 3, 3);
        self.swarm
            .host(host)
            .retry("docker node ls | grep Ready | grep -c 'Leader\\|Reachable' | grep 3");
    }

    fn drain(&mut self) {
        let holder = self.holder(&HOSTS);
        let set = |stack: &Self, availability| {
            let command =
                format!("docker node update --availability {availability} {}", host_name(holder));
            stack.swarm.host(holder).retry(&command);
        };
        self.measure("a drained node", &other_hosts(holder), |stack| {
            set(stack, "drain");
            stack.holder(&other_hosts(holder));
        });
        set(self, "active");
    }

    /// The holder's address must move before the host leaves the cluster.
    fn leave(&mut self) {
        let holder = self.holder(&HOSTS);
        let others = other_hosts(holder);
        self.swarm.host(others[0]).retry(&format!("docker node demote {}", host_name(holder)));
        self.swarm.wait_for_cluster(others[0], 3, 2);
        self.measure("a node that leaves", &others, |stack| {
            stack.swarm.host(holder).retry("docker swarm leave");
            stack.holder(&others);
        });
        let last_event = "grep -oE 'given up the floating address|left the cluster of the swarm' /var/log/heddle \
                          | tail -n 2 | xargs | grep 'floating address left the cluster'";
        self.swarm.host(holder).retry(last_event);
    }

    /// The number of hosts that answer an ARP request for the first address.
    fn arp_answers(&self) -> usize {
        let output = self
            .swarm
            .router
            .sh(&format!("busybox arping -b -c 2 -w 2 -I lan {} || true", ADDRESSES[0]));
        let replies = output.lines().filter(|line| line.contains("reply from"));
        BTreeSet::from_iter(replies.filter_map(|line| line.split(['[', ']']).nth(1))).len()
    }
}

fn request_loop(netns: &Netns, address: &str, name: &str, log: &Weak<Log>) {
    while let Some(log) = log.upgrade() {
        let mut curl = Command::new("curl");
        let output = netns.output(curl.args([
            "-sk",
            "--noproxy",
            "*",
            "-m",
            "0.5",
            &format!("https://{address}/"),
        ]));
        if output.stdout == format!("{name} 192.0.2.1").as_bytes() {
            log.lock().unwrap().push(Instant::now());
        }
        thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn a_stacks_addresses_move_when_their_node_is_drained_or_leaves() {
    let mut stack = Stack::deploy();
    stack.drain();
    stack.leave();
}

#[test]
#[ignore = "it takes several minutes: tests/run swarm-faults"]
fn a_stacks_addresses_serve_through_faults_and_maintenance() {
    let mut stack = Stack::deploy();
    let holder = stack.holder(&HOSTS);
    stack.measure("a rolling update", &HOSTS, |stack| {
        stack
            .swarm
            .host(0)
            .run("docker service update --detach --no-resolve-image --force site_shop");
        stack.swarm.host(0).retry("docker service inspect site_shop | grep '\"completed\"'");
    });
    stack.measure("an upgrade", &HOSTS, |stack| {
        for host in HOSTS {
            stack.swarm.host(host).run(
                "heddle upgrade --json | grep -o '\"pid\": *[0-9]*' | tr -dc 0-9 > /run/heddle.pid",
            );
        }
    });
    stack.measure("a restart", &HOSTS, |stack| {
        stack.swarm.host(holder).kill_and_wait("heddle", "USR1");
        stack.swarm.host(holder).start_heddle();
    });
    assert_eq!(stack.holder(&HOSTS), holder);
    stack.lose("a lost holder", holder);
    let leader = stack
        .swarm
        .host(0)
        .retry("docker node ls --format '{{.Hostname}} {{.ManagerStatus}}' | grep Leader");
    stack.lose(
        "a lost leader",
        HOSTS.into_iter().find(|it| leader.starts_with(&host_name(*it))).unwrap(),
    );
    stack.drain();

    let holder = stack.holder(&HOSTS);
    stack.measure("a partition", &other_hosts(holder), |stack| {
        stack.swarm.set_connected(holder, false)
    });
    stack.measure("its end", &HOSTS, |stack| {
        stack.swarm.set_connected(holder, true);
        thread::sleep(Duration::from_secs(1));
        assert_eq!(stack.arp_answers(), 1);
    });
}
