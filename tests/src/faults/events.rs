//! The effects of events. Each one waits for the things that it needs, and leaves all of them running.

use std::{thread::sleep, time::Duration};

use rustix::process::Signal;

use super::{
    STEP_TIMEOUT,
    client::KEPT_FOR,
    cluster::{Cluster, command, lock},
    docker::{Container, State},
    judge::Condition,
    layout::{
        HOSTS, Plane, Ports, Protocol, SERVICES, SITE_HOSTS, STEADY_HOST, WITH_BACKUPS, service_of,
    },
    node::Node,
    now,
    schedule::{Change, Event, Fault, Kind},
};
use crate::{DockerDaemon, eventually, sidecar};

/// Time that an agent has for its restart: "the suspicion timeout" in `docs/guides/production.md`.
const SUSPICION_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time in which the routes lead to reused addresses, so that clients meet them.
const STALE_FOR: Duration = Duration::from_secs(3);
/// Share of lost packets. Gossip tolerates a third.
const LOSS_PERCENT: u8 = 20;
/// Time after the return of a primary in which a replaced proxy closes its connections to a backup. No command waits for that.
pub(super) const CLOSED_WITHIN: Duration = Duration::from_secs(3);
/// Local port of a guest.
const GUEST_PORT: u16 = 11_000;

impl Cluster<'_> {
    pub(super) fn execute(&self, event: &Event) {
        match event.kind {
            Kind::Change(change) => self.change(change, event),
            Kind::Glitch(glitch) => self.glitch(glitch, event),
            Kind::Fault(fault) => self.fault(fault, event),
            Kind::Sick(failure_mode) => self.inject_failure(failure_mode, event),
            Kind::DnsFailover => self.fail_over_by_dns(event),
            Kind::Shutdown => self.shut_down_and_boot(event),
        }
    }

    fn change(&self, change: Change, event: &Event) {
        let &Event { host, hold, .. } = event;
        match change {
            Change::Deploy => self.with_container(event, |old| {
                let new = self.run(event.service, old.host);
                self.retry_for(&new, "wait", "--timeout 5s");
                self.drain(old);
                self.begin(Condition::Ending(old.name.clone()));
                self.bring(old, State::Stopped);
                self.bring(old, State::Removed);
                *old = new;
            }),
            Change::Drain => self.take_out(event, |container| {
                self.drain(container);
                sleep(hold);
                self.end(&Condition::Drained(container.name.clone()));
                self.retry_for(container, "undrain", "--wait=5s");
            }),
            Change::Stop => self.take_out(event, |container| {
                let ending = Condition::Ending(container.name.clone());
                self.begin(ending.clone());
                self.stop_without_drain(container);
                self.end(&ending);
                sleep(hold);
                self.bring(container, State::Running);
                self.retry_for(container, "wait", "--timeout 5s");
            }),
            Change::FailOver => {
                let of_primary = Event {
                    service: WITH_BACKUPS,
                    replica: 0,
                    ..*event
                };
                self.change(Change::Drain, &of_primary);
            }
            Change::RestartAgent => self.roll_out(event, |node| self.restart(host, node)),
            Change::ReplaceProxy => self.roll_out(event, |node| {
                node.threads = node.threads % 2 + 1;
                self.restart(host, node);
            }),
            Change::SwitchPlane => {
                self.roll_out(event, |node| self.switch(host, node, event.plane));
            }
            Change::HostGuest => self.host_guest(event),
            Change::Release => self.release(event),
            Change::Up => self.up_healthy(event),
            Change::UpBroken => self.up_broken(event),
            Change::RestartBehindIngress => {
                let host = SITE_HOSTS[host % SITE_HOSTS.len()];
                for kind in [Change::RestartAgent, Change::ReplaceProxy].map(Kind::Change) {
                    self.execute(&Event {
                        kind,
                        host,
                        ..*event
                    });
                }
            }
            Change::MoveStore => self.move_store(event),
            Change::RotateKey => {
                let _keys = lock(&self.keys);
                self.announce(event, HOSTS[host]);
                self.change_keys(host, "--rotate", "an earlier key change is not finished");
                sleep(hold);
                self.change_keys(host, "--finish", "no key change to finish");
            }
        }
    }

    fn fault(&self, fault: Fault, event: &Event) {
        let &Event {
            host,
            other_host,
            hold,
            ..
        } = event;
        match fault {
            Fault::KillContainer => self.with_container(event, |container| {
                eventually("a container is killed", STEP_TIMEOUT, || {
                    container.signal("KILL")
                });
                sleep(hold);
                self.bring(container, State::Running);
            }),
            Fault::PauseContainer => self.with_container(event, |container| {
                let _freezer = lock(&self.freezer);
                self.bring(container, State::Paused);
                sleep(hold);
                self.bring(container, State::Running);
            }),
            Fault::KillAgent => self.with_node(event, |node| {
                node.stop(Signal::KILL);
                sleep(hold);
                node.start();
            }),
            Fault::StopAgent => self.with_node(event, |node| {
                node.stop(Signal::TERM);
                sleep(hold);
                node.start();
            }),
            Fault::FreezeAgent => self.with_node(event, |node| {
                node.agent().signal(Signal::STOP);
                sleep(hold);
                node.agent().signal(Signal::CONT);
            }),
            Fault::ReuseAddresses => self.reuse_addresses(event),
            Fault::KillProxies => self.with_node(event, |node| {
                node.kill_proxies();
                node.provide_envoy();
            }),
            Fault::KillStandIn => self.with_node(event, |node| {
                node.kill_stand_in();
                sleep(hold);
                node.start_stand_in();
            }),
            Fault::RestartEngine => self.with_daemon(event, |daemon| {
                daemon.end(Signal::TERM, STEP_TIMEOUT);
                daemon.start_again_within(STEP_TIMEOUT);
            }),
            Fault::KillEngine => self.with_daemon(event, |daemon| {
                daemon.crash(self.lab.host(other_host));
                sleep(hold);
                daemon.start_again_within(STEP_TIMEOUT);
            }),
            Fault::Partition => {
                let _partition = lock(&self.partition);
                self.announce(event, &format!("{} and {}", HOSTS[host], HOSTS[other_host]));
                self.lab.partition(&[host, other_host]);
                sleep(hold);
                self.lab.partition(&[]);
            }
            Fault::LosePackets => {
                let _filter = lock(&self.filters[other_host]);
                self.announce(event, HOSTS[other_host]);
                self.lab.start_packet_loss(other_host, LOSS_PERCENT);
                sleep(hold);
                self.lab.stop_packet_loss(other_host);
            }
            Fault::PauseHost => self.pause_host(event),
            Fault::CutOneWay => self.cut_one_way(event),
            Fault::FlushFirewall => self.flush_firewall(event),
            Fault::CutPower => self.cut_power(event, || ()),
            Fault::ExpelAndInvite => self.expel_and_invite(event),
            Fault::RestoreStore => self.restore_store(event),
            Fault::ReturnFormerHome => self.return_former_home(event),
            Fault::CleanDirectory => self.clean_directory(event),
        }
    }
}

impl<'lab> Cluster<'lab> {
    /// Notes the beginning of an event, which has its locks now.
    pub(super) fn announce(&self, event: &Event, subject: &str) {
        self.step(format!(
            "{} of {subject}, hold {:?}",
            event.kind.name(),
            event.hold
        ));
    }

    /// Locks the whole service, so that planned changes leave its other instances alone.
    pub(super) fn with_container(&self, event: &Event, act: impl FnOnce(&mut Container<'lab>)) {
        let container = &mut lock(&self.services[event.service])[event.replica];
        self.announce(
            event,
            &format!("{} on {}", container.name, HOSTS[container.host]),
        );
        act(container);
    }

    /// The same for a change that takes the container out of the routes for a while.
    fn take_out(&self, event: &Event, act: impl FnOnce(&mut Container<'lab>)) {
        self.with_container(event, |container| {
            let begun = now();
            act(container);
            if (event.service, event.replica) == (WITH_BACKUPS, 0) {
                lock(&self.journal).span(begun, now() + CLOSED_WITHIN, Condition::PrimaryAway);
            }
        });
    }

    pub(super) fn with_node<T>(&self, event: &Event, act: impl FnOnce(&mut Node<'lab>) -> T) -> T {
        let mut node = lock(&self.nodes[event.host]);
        self.announce(
            event,
            &format!("{} with {:?}", HOSTS[event.host], node.plane),
        );
        act(&mut node)
    }

    fn roll_out(&self, event: &Event, act: impl FnOnce(&mut Node<'lab>)) {
        let _rollout = lock(&self.rollout);
        let begun = now();
        self.begin(Condition::AgentRestart);
        self.with_node(event, act);
        self.end(&Condition::AgentRestart);
        if event.kind != Kind::Change(Change::RestartAgent) {
            lock(&self.journal).span(begun, now() + KEPT_FOR, Condition::OldProxy(event.host));
        }
    }

    /// Uses the event's other host, which may be the steady one.
    fn with_daemon(&self, event: &Event, act: impl FnOnce(&DockerDaemon)) {
        let daemon = lock(&self.daemons[event.other_host]);
        self.announce(event, HOSTS[event.other_host]);
        act(&daemon);
    }

    /// An attempt may take effect and lose its answer in a restart of the agent. The next one then says `done_already`.
    fn change_keys(&self, host: usize, option: &str, done_already: &str) {
        let what = format!("`sidecar join-token {option}` succeeds on {}", HOSTS[host]);
        eventually(&what, STEP_TIMEOUT, || {
            match command(self.lab, host, &format!("join-token {option}")) {
                Err(error) if !error.contains(done_already) => Err(error),
                _ => Ok(()),
            }
        });
        self.step(format!("  {what}"));
    }

    fn expel_and_invite(&self, event: &Event) {
        let _keys = lock(&self.keys);
        self.with_node(event, |node| {
            self.retry(STEADY_HOST, &format!("expel {}", HOSTS[event.host]));
            sleep(event.hold);
            let line = eventually("an invitation", STEP_TIMEOUT, || {
                command(self.lab, STEADY_HOST, "invite")
            });
            let line = line.trim().replace("SIDECAR_JOIN=", "");
            if event.host.is_multiple_of(2) {
                node.restart_with(line);
            } else {
                // A line in the settings would take precedence.
                if !node.token.is_empty() {
                    node.restart_with(String::new());
                }
                self.retry(event.host, &format!("join --force {line}"));
            }
            // The next expulsion would cancel an unused invitation.
            node.await_peers();
        });
    }

    /// The guest runs on the steady host, and its invitation names the event's host.
    fn host_guest(&self, event: &Event) {
        let _keys = lock(&self.keys);
        let mut services = SERVICES.iter().cycle().skip(event.service);
        let service = services.find(|service| service.protocols.contains(&Protocol::Http));
        let service = service.expect("there are two");
        self.announce(
            event,
            &format!("{} through {}", service.name, HOSTS[event.host]),
        );
        let (name, via) = (now().as_millis(), self.lab.host(event.host).ip);
        let invite = format!(
            "invite --guest --name {name} --only {} --via {via}",
            service.name
        );
        let line = eventually("an invitation", STEP_TIMEOUT, || {
            command(self.lab, STEADY_HOST, &invite)
        });
        let call = format!(
            "env HOME= {line} {} connect {GUEST_PORT}:{}:{} -- curl -fsm 10 127.0.0.1:{GUEST_PORT}",
            sidecar().display(),
            service.name,
            service.port
        );
        let call = || {
            self.lab
                .host(STEADY_HOST)
                .run(&Vec::from_iter(call.split_whitespace()))
        };
        let await_exit = |what, code| {
            eventually(what, STEP_TIMEOUT, || match call() {
                output if output.status.code() == Some(code) => Ok(output.stdout),
                output => Err(format!("{output:?}")),
            })
        };
        let answer = await_exit("the guest is served", 0);
        assert_eq!(
            service_of(&String::from_utf8_lossy(&answer)),
            service.stem()
        );
        self.retry(STEADY_HOST, &format!("expel guest-{name}"));
        await_exit("the guest is refused", 4);
    }

    fn drain(&self, container: &Container<'_>) {
        self.retry_for(container, "drain", "--wait=5s");
        self.begin(Condition::Drained(container.name.clone()));
    }

    /// The server ignores SIGQUIT, which is a stop signal for the agent. So it serves long enough on a busy machine too.
    fn stop_without_drain(&self, container: &Container<'_>) {
        let what = format!("{} leaves the routes", container.name);
        eventually(&what, STEP_TIMEOUT, || {
            // A restarting agent misses the signal, so each attempt sends one.
            container.signal("QUIT")?;
            let wait = format!("wait {} --gone --timeout 5s", container.id()?);
            command(self.lab, container.host, &wait)
        });
        self.step(format!("  {what}"));
        self.bring(container, State::Stopped);
    }

    fn restart(&self, host: usize, node: &mut Node<'_>) {
        let stopped = now();
        node.stop(Signal::USR1);
        node.launch();
        node.await_api();
        let away = now().saturating_sub(stopped);
        node.await_ready();
        self.step(format!(
            "  {} is ready; it was away for {away:.1?}",
            HOSTS[host]
        ));
        if away > SUSPICION_TIMEOUT {
            // "Hosts that die meanwhile are not awaited" (`docs/discovery/drains.md`), so this one may have had old routes.
            lock(&self.journal).span(stopped, now(), Condition::Interrupted(host));
        }
    }

    /// Follows "Switching" in `docs/reference/proxy.md`. A host that has the data plane gets the next one.
    fn switch(&self, host: usize, node: &mut Node<'_>, plane: Plane) {
        let old = node.plane;
        let planes = Plane::ALL.into_iter().cycle();
        let mut planes = planes.skip_while(|other| *other != plane);
        let new = planes
            .find(|other| *other != old)
            .expect("there are several");
        self.step(format!("  {} changes to {new:?}", HOSTS[host]));
        let interrupted = Condition::Interrupted(host);
        // "Between HAProxy's modes or from HAProxy to Envoy, new connections are refused for a moment."
        if old.is_haproxy() && (new.is_haproxy() || new == Plane::Envoy) {
            self.begin(interrupted.clone());
        }
        if new == Plane::Classic {
            self.begin(Condition::Reloading(host));
        }
        node.plane = new;
        node.provide_envoy();
        self.restart(host, node);
        if old == Plane::Envoy {
            // "Stop it after you have switched away", which ends its connections.
            self.begin(interrupted.clone());
            node.envoy = None;
        }
        for service in SERVICES
            .iter()
            .filter(|service| service.ports != Ports::Unpublished)
        {
            self.retry(host, &format!("wait {} --timeout 5s", service.name));
        }
        self.end(&interrupted);
        if old == Plane::Classic {
            self.end(&Condition::Reloading(host));
        }
    }

    fn reuse_addresses(&self, event: &Event) {
        let mut services = Vec::from_iter(self.services.iter().map(lock));
        let mut local = Vec::new();
        for (service, containers) in services.iter_mut().enumerate() {
            let here = containers
                .iter_mut()
                .filter(|container| container.host == event.host);
            local.extend(here.map(|container| (service, container)));
        }
        self.with_node(event, |node| {
            node.stop(Signal::KILL);
            // The daemon assigns the lowest free address.
            local.sort_by_cached_key(|(_, container)| container.address());
            local.rotate_left(1);
            for (_, container) in &local {
                self.bring(container, State::Removed);
            }
            for (service, container) in local {
                *container = self.run(service, event.host);
            }
            sleep(event.hold.max(STALE_FOR));
            node.start();
        });
    }

    /// Spares Docker's tables, which a daemon restores only at its start.
    fn flush_firewall(&self, event: &Event) {
        let _filter = lock(&self.filters[event.other_host]);
        self.announce(event, HOSTS[event.other_host]);
        let host = self.lab.host(event.other_host);
        let tables = host.output(&["nft", "list", "tables"]);
        for table in tables.lines().filter(|table| table.contains("sidecar_")) {
            // A proxy that ends may have removed it meanwhile.
            host.run(&["nft", &format!("delete {table}")]);
        }
    }

    pub(super) fn cut_power<T>(&self, event: &Event, meanwhile: impl FnOnce() -> T) -> T {
        let (lab, host) = (self.lab, event.host);
        let _freezer = lock(&self.freezer);
        let _filter = lock(&self.filters[host]);
        let mut daemon = lock(&self.daemons[host]);
        self.with_node(event, |node| {
            lab.cut_power(host);
            node.forget_programs();
            let outcome = meanwhile();
            sleep(event.hold);
            lab.set_link_up(host, true);
            self.step(format!("  {} has power", HOSTS[host]));
            daemon.reboot(lab, lab.host(host));
            self.start_host_client(host, node);
            node.launch();
            daemon.wait_within(STEP_TIMEOUT);
            node.await_ready();
            outcome
        })
    }
}
