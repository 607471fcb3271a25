//! The events of the store, a service with data. Each ends with one copy, whose home all hosts know.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{BufRead as _, BufReader},
    path::PathBuf,
    thread::sleep,
};

use super::{
    STEP_TIMEOUT,
    cluster::{Cluster, command, lock},
    docker::{Container, State},
    layout::{HOSTS, STEADY_HOST, STORE},
    now,
    schedule::Event,
    writes::{self, Write},
};
use crate::{Lab, eventually};

/// The copy on the home.
#[derive(Debug)]
pub(super) struct Store<'lab> {
    copy: Container<'lab>,
    generation: u64,
    /// The writes that are not judged yet.
    log: BufReader<File>,
    /// Beginning of a line that a copy is still writing.
    line: String,
}

fn log_of(lab: &Lab) -> PathBuf {
    lab.dir().join("writes")
}

impl<'lab> Store<'lab> {
    /// Starts the first copy.
    pub(super) fn start(lab: &'lab Lab) -> Self {
        let log = File::create(log_of(lab)).and_then(|_| File::open(log_of(lab)));
        let log = BufReader::new(log.expect("the lab's directory is writable"));
        let copy = Container::store(lab, STEADY_HOST + 1, 1, &log_of(lab));
        copy.bring(State::Running);
        Self {
            copy,
            generation: 1,
            log,
            line: String::new(),
        }
    }

    /// A host of the event that is not the home. The steady one never is, since a home may lose power.
    fn other_host(&self, event: &Event) -> usize {
        let mut hosts = (0..HOSTS.len()).cycle().skip(event.host);
        let other = hosts.find(|host| ![STEADY_HOST, self.copy.host].contains(host));
        other.expect("there are more than two")
    }

    fn next_write(&mut self) -> Option<Write> {
        let read = self.log.read_line(&mut self.line);
        read.expect("the file is readable");
        let is_complete = self.line.ends_with('\n');
        let line = is_complete.then(|| std::mem::take(&mut self.line))?;
        // A copy that is killed in a write leaves a part of a line.
        serde_json::from_str(&line).ok()
    }
}

impl<'lab> Cluster<'lab> {
    /// Stops the store, and starts it on another host.
    pub(super) fn move_store(&self, event: &Event) {
        self.with_store(event, |store, host| {
            self.bring(&store.copy, State::Stopped);
            self.start_copy(store, host)
        });
    }

    /// Restores it while its home is cut off, where it goes on serving.
    pub(super) fn restore_store(&self, event: &Event) {
        self.with_store(event, |store, host| {
            let _partition = lock(&self.partition);
            self.lab.partition(&[store.copy.host]);
            let outdated = self.start_copy(store, host);
            sleep(event.hold);
            self.lab.partition(&[]);
            outdated
        });
    }

    /// Restores it while its home has no power. That host returns, and starts its copy again.
    pub(super) fn return_former_home(&self, event: &Event) {
        self.with_store(event, |store, host| {
            let home = Event {
                host: store.copy.host,
                ..*event
            };
            self.cut_power(&home, || self.start_copy(store, host))
        });
    }

    /// Starts a copy as a plain `docker compose up` does without the override file.
    pub(super) fn clean_directory(&self, event: &Event) {
        self.with_store(event, |_, host| {
            let copy = Container::unshared_store(self.lab, host, &log_of(self.lab));
            self.bring(&copy, State::Running);
            copy
        });
    }

    /// `act` gets a host without a copy, and returns the copy that is too many. If that runs, `doctor` has to fail.
    fn with_store(
        &self,
        event: &Event,
        act: impl FnOnce(&mut Store<'lab>, usize) -> Container<'lab>,
    ) {
        let store = &mut *lock(&self.store);
        let host = store.other_host(event);
        self.announce(event, &format!("{STORE} on {}", HOSTS[store.copy.host]));
        let surplus = act(store, host);
        self.await_home(store);
        self.bring(&surplus, State::Running);
        eventually("doctor reports the second copy", STEP_TIMEOUT, || {
            store.copy.bring(State::Running);
            surplus.bring(State::Running);
            match command(self.lab, surplus.host, "doctor") {
                Err(output) if output.contains(STORE) => Ok(()),
                Ok(output) | Err(output) => Err(output),
            }
        });
        sleep(event.hold);
        self.bring(&surplus, State::Removed);
    }

    /// Makes a host the home, and starts a copy there. Returns the former one.
    fn start_copy(&self, store: &mut Store<'lab>, host: usize) -> Container<'lab> {
        let arguments = format!("home --force {STORE} {}", HOSTS[host]);
        eventually("the home moves", STEP_TIMEOUT, || {
            match command(self.lab, host, &arguments) {
                // Members that are away learn it later.
                Err(output) if !output.contains("Not confirmed by") => Err(output),
                _ => Ok(()),
            }
        });
        store.generation += 1;
        let copy = Container::store(self.lab, host, store.generation, &log_of(self.lab));
        self.bring(&copy, State::Running);
        std::mem::replace(&mut store.copy, copy)
    }

    fn await_home(&self, store: &Store<'_>) {
        for (host, name) in HOSTS.iter().enumerate() {
            eventually(&format!("{name} knows the home"), STEP_TIMEOUT, || {
                let document = command(self.lab, host, "home --json")?;
                let is_known = writes::generation(&document) == Some(store.generation);
                is_known.then_some(()).ok_or(document)
            });
        }
    }

    /// Starts the copy if it has not survived, and waits until all hosts know its home.
    pub(super) fn settle_store(&self) {
        let store = lock(&self.store);
        store.copy.bring(State::Running);
        self.await_home(&store);
    }

    /// Judges writes until each host has reached the current copy after this call.
    pub(super) fn check_writes(&self) {
        let store = &mut *lock(&self.store);
        let mut judge_all = || {
            let mut hosts = BTreeSet::new();
            while let Some(write) = store.next_write() {
                let mut journal = lock(&self.journal);
                journal.writes += 1;
                if let Err(violation) = write.judge() {
                    journal.violation(now(), violation);
                }
                hosts.extend((write.copy == store.generation).then_some(write.host));
            }
            hosts
        };
        judge_all();
        let mut silent = BTreeSet::from_iter(0..HOSTS.len());
        eventually("all hosts write to the home", STEP_TIMEOUT, || {
            silent = &silent - &judge_all();
            let first = silent.first();
            first.map_or(Ok(()), |host| Err(format!("not {}", HOSTS[*host])))
        });
    }
}
