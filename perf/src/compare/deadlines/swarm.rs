//! Failover times of a Docker swarm with three managers and a worker, in which a host of each role
//! fails in turn. An external client sends requests to the published port of every node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;

use super::Results;
use super::requests::{self, Request, Requests};
use super::rig::{Rig, max_time};
use crate::lab::engine::{retry_command, start_with_heddle};
use crate::lab::lan::{self, Lan};
use crate::lab::machine::Machine;
use crate::lab::{Error, Result};
use crate::threads::parallel_map;

const NODE_COUNT: usize = 4;
const WORKER_INDEX: usize = 3;
/// The delay between a node's failure and the service update that starts new tasks.
const UPDATE_DELAY: Duration = Duration::from_secs(6);

/// The command that creates the test service: one task per node, which replies with its ID and
/// finishes its requests when stopped.
const CREATE_SERVICE: &str = "docker service create --detach --no-resolve-image --name front --mode global \
    --network web --publish 8080:80 --hostname '{{.Task.ID}}' --update-parallelism 0 \
    --update-order start-first --update-failure-action continue --update-monitor 1s \
    --health-cmd 'wget -qO- 127.0.0.1' --health-interval 1s --health-retries 30 web \
    sh -c 'hostname > /www/index.html; trap \"sleep 2; exit\" TERM; httpd -f -p 0.0.0.0:80 -h /www & wait'";

struct Swarm<'a> {
    rig: &'a Rig<'a>,
    machines: Vec<Machine>,
    lan: Lan,
}

pub(super) fn measure(rig: &Rig<'_>, figures: &mut Results<'_, '_>) -> Result<()> {
    let swarm = Swarm::start(rig)?;
    let requests = Requests::start(
        swarm.lan.hosts[NODE_COUNT].netns(),
        (0..NODE_COUNT).map(node_address).collect(),
    )?;
    for role in ["worker", "leader", "other manager"] {
        swarm.wait_until_healthy(&requests)?;
        let leaders = swarm.leaders()?;
        let failing_node = match role {
            "worker" => WORKER_INDEX,
            "leader" => leaders[0],
            _ => (0..WORKER_INDEX).find(|node| !leaders.contains(node)).unwrap_or_default(),
        };
        let [failure_time, task_delay] = swarm.fail_node(failing_node, &requests)?;
        figures.add_time(&format!("failures after the {role} dies"), failure_time, Some(5000.0));
        figures.add_time(&format!("new task, {role} down"), task_delay, Some(1000.0));
    }
    Ok(())
}

impl<'a> Swarm<'a> {
    fn start(rig: &'a Rig<'a>) -> Result<Self> {
        let lan = Lan::build(&rig.lab, NODE_COUNT + 1)?;
        let machines = parallel_map(&lan.hosts[..NODE_COUNT], |host| {
            start_with_heddle(&rig.lab, rig.heddle, host, lan::host_address(NODE_COUNT))
        })?;
        let swarm = Self { rig, machines, lan };
        let manager = &swarm.machines[0];
        manager.run("docker swarm init")?;
        for (node, machine) in swarm.machines.iter().enumerate().skip(1) {
            let role = if node == WORKER_INDEX { "worker" } else { "manager" };
            let token = retry_command(
                &rig.lab,
                manager,
                &format!("docker swarm join-token --quiet {role}"),
            )?;
            machine.run(&format!("docker swarm join --token {token} {}", lan::host_address(0)))?;
        }
        swarm.wait_for_members()?;
        manager.run("docker network create --driver heddle:swarm --opt encrypted web")?;
        manager.run(CREATE_SERVICE).map(|_| swarm)
    }

    /// Isolates the node `victim`, and replaces the tasks on the other nodes. Returns the time
    /// until the last failed request started, and the longest time from a task's readiness to its
    /// first response through a node.
    fn fail_node(&self, victim: usize, requests: &Requests) -> Result<[Duration; 2]> {
        let survivors: Vec<_> = (0..NODE_COUNT).filter(|node| *node != victim).collect();
        let failed_at = SystemTime::now();
        self.lan.partition(&[victim])?;
        thread::sleep(UPDATE_DELAY);
        let update_command =
            "timeout 10 docker service update --detach --no-resolve-image --force front";
        retry_command(&self.rig.lab, &self.machines[survivors[0]], update_command)?;
        let tasks = parallel_map(&survivors, |node| self.next_ready_task(*node, failed_at))?;
        let tasks_by_node = tasks
            .iter()
            .flat_map(|task| survivors.iter().map(move |node| (task, node_address(*node))));
        let task_delay = max_time(tasks_by_node, |((task, ready_at), server)| {
            let is_from_task = |request: &Request| {
                request.server == server && request.response.as_ref() == Some(task)
            };
            let first_response =
                || requests.completed_since(failed_at).into_iter().find(is_from_task);
            self.rig.wait_long("a new task's response", &mut || Ok(first_response().is_some()))?;
            let delay =
                first_response().and_then(|response| response.end.duration_since(*ready_at).ok());
            Ok(delay.unwrap_or_default())
        })?;
        thread::sleep(2 * requests::TIMEOUT);
        let is_failure = |request: &Request| {
            request.response.is_none() && request.server != node_address(victim)
        };
        let failures = requests.completed_since(failed_at).into_iter().filter(is_failure);
        let last_failure = failures.map(|request| request.start).max();
        self.lan.partition(&[])?;
        let failure_time = last_failure.and_then(|start| start.duration_since(failed_at).ok());
        Ok([failure_time.unwrap_or_default(), task_delay])
    }

    /// Waits until a task on `node` becomes healthy after `since`. Returns the task's ID and the
    /// time at which it became healthy.
    fn next_ready_task(&self, node: usize, since: SystemTime) -> Result<(String, SystemTime)> {
        let since = since.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        // `head` returns after the first event. `docker events` then exits at its next write, or
        // when its engine stops.
        let event_query = format!(
            "head -n 1 < <(timeout 120 docker events --since {since} --filter 'event=health_status: healthy' \
             --format '{{{{index .Actor.Attributes \"com.docker.swarm.task.id\"}}}} {{{{.TimeNano}}}}' 2> /dev/null)"
        );
        let event_line = self.machines[node].run(&event_query)?;
        let task_and_time =
            event_line.split_once(' ').and_then(|(task, ns)| Some((task, ns.parse().ok()?)));
        let (task, ns) =
            task_and_time.ok_or_else(|| Error::Shown(format!("no new task on node {node}")))?;
        Ok((task.to_owned(), UNIX_EPOCH + Duration::from_nanos(ns)))
    }

    /// The node indices of the Raft leaders of heddle's cluster and of the swarm. Initially both
    /// are node 0.
    fn leaders(&self) -> Result<[usize; 2]> {
        let leader = self.members(0)?.into_iter().find(|member| member["leads"] == true);
        let leader_name =
            leader.unwrap_or_default()["name"].as_str().unwrap_or_default().to_owned();
        let leader_query =
            "docker node ls --format '{{.Hostname}} {{.ManagerStatus}}' | sed -n 's/ Leader//p'";
        let index_of = |name: String| {
            let node = (0..NODE_COUNT).find(|node| lan::host_name(*node) == name);
            node.ok_or_else(|| Error::Shown(format!("the leader is `{name}`")))
        };
        Ok([
            index_of(leader_name)?,
            index_of(retry_command(&self.rig.lab, &self.machines[0], leader_query)?)?,
        ])
    }

    fn members(&self, node: usize) -> Result<Vec<Value>> {
        let json = self.machines[node].run("heddle show cluster --json")?;
        let report: Value = serde_json::from_str(&json).map_err(|_| Error::Shown(json))?;
        Ok(report["members"].as_array().cloned().unwrap_or_default())
    }

    fn wait_for_members(&self) -> Result<()> {
        (0..NODE_COUNT).try_for_each(|node| {
            let mut has_all_members = || {
                let members = self.members(node)?;
                let live_members = members.iter().filter(|member| member["state"] == "alive");
                let voters = members.iter().filter(|member| member["decides"] == true);
                Ok((live_members.count(), voters.count()) == (NODE_COUNT, WORKER_INDEX))
            };
            self.rig.wait_long("all members and voters", &mut has_all_members).map(drop)
        })
    }

    /// Waits until each node runs exactly one current task, and every task answers requests through
    /// every node's published port.
    fn wait_until_healthy(&self, requests: &Requests) -> Result<()> {
        self.wait_for_members()?;
        let task_query = "timeout 5 docker service ps --no-trunc --filter desired-state=running \
                    --format '{{.ID}} {{.CurrentState}}' front | sed -n 's/ Running.*//p'";
        let mut all_tasks_respond = || {
            let task_ids = self.machines[0].run(task_query).unwrap_or_default();
            let tasks: BTreeSet<_> = task_ids.lines().map(|id| Some(id.to_owned())).collect();
            let mut responses = BTreeMap::<_, BTreeSet<_>>::new();
            for request in requests.completed_since(SystemTime::now() - Duration::from_secs(3)) {
                responses.entry(request.server).or_default().insert(request.response);
            }
            Ok(tasks.len() == NODE_COUNT
                && responses.values().filter(|ids| **ids == tasks).count() == NODE_COUNT)
        };
        self.rig.wait_long("responses of all tasks", &mut all_tasks_respond).map(drop)
    }
}

impl Drop for Swarm<'_> {
    fn drop(&mut self) {
        let _ = parallel_map(&self.machines, |machine| {
            machine.remove_containers();
            Ok::<_, Error>(())
        });
    }
}

fn node_address(node: usize) -> SocketAddr {
    SocketAddr::new(lan::host_address(node), 8080)
}
