//! The user's two Git checkouts, and the record of their commits.

use std::collections::BTreeMap;

use crate::sequences::{
    command::Checkout,
    hosts::Hosts,
    project::{Code, Layout, Service, Tag, files},
};

const GIT: &str = "git -c user.name=test -c user.email=test@example.org";

pub(super) struct Checkouts<'run, 'lab> {
    hosts: &'run Hosts<'lab>,
    main: Code,
    second: Code,
    /// The layout in both checkouts.
    pub(super) layout: Layout,
    /// The layout of the last successful deploy, to which the user returns after a failed one.
    pub(super) deployed_layout: Layout,
    /// The content of each commit, by its hash.
    commits: BTreeMap<String, (Code, Layout)>,
    /// The commits of successful deploys, the latest last.
    deployed: Vec<String>,
    last_number: u32,
}

impl<'run, 'lab> Checkouts<'run, 'lab> {
    pub(super) fn new(hosts: &'run Hosts<'lab>, layout: Layout) -> Self {
        hosts.laptop().run("git init -q");
        Self {
            hosts,
            main: Code::FIRST,
            second: Code::FIRST,
            layout,
            deployed_layout: layout,
            commits: BTreeMap::new(),
            deployed: Vec::new(),
            last_number: 1,
        }
    }

    /// Returns a number that no version or path has had.
    pub(super) fn next_number(&mut self) -> u32 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn code_mut(&mut self, checkout: Checkout) -> &mut Code {
        match checkout {
            Checkout::Main => &mut self.main,
            Checkout::Second => &mut self.second,
        }
    }

    pub(super) fn revert_failed_changes(&mut self) {
        self.layout = self.deployed_layout;
        self.main.set_broken(None);
    }

    /// Makes a new version of `web`. To save time, only every third release also has a new worker.
    pub(super) fn release(&mut self, broken: Option<Service>) {
        self.revert_failed_changes();
        self.release_web();
        self.main.worker = self.main.tag.number / 3;
        self.main.set_broken(broken);
    }

    /// Makes a new and working version of `web`, and leaves all else as it is.
    pub(super) fn release_web(&mut self) {
        self.main.tag = Tag {
            number: self.next_number(),
            is_broken: false,
        };
    }

    /// Gives the second checkout the last deployed commit with another tag than the main one. Without one, any deployed commit will do.
    pub(super) fn clone_earlier_commit(&mut self) {
        let mut deployed = self.deployed.iter().rev();
        let earlier = deployed.find(|commit| self.commits[*commit].0.tag != self.main.tag);
        let commit = earlier
            .or_else(|| self.deployed.last())
            .or_else(|| self.commits.keys().next());
        let commit = commit.expect("each sequence begins with a commit");
        let path = Checkout::Second.path();
        self.hosts.laptop().run(&format!(
            "rm -rf {path}; git clone -q --shared --no-checkout . {path}; git -C {path} checkout -q {commit}"
        ));
        self.second = self.commits[commit].0;
        self.layout = self.deployed_layout;
    }

    /// Checks out the commit whose hash has this beginning. Returns whether there is one.
    pub(super) fn check_out(&mut self, checkout: Checkout, prefix: &str) -> bool {
        let Some((_, &(code, layout))) = self
            .commits
            .iter()
            .find(|(commit, _)| commit.starts_with(prefix))
        else {
            return false;
        };
        self.hosts
            .laptop()
            .run(&format!("git -C {} checkout -qf {prefix}", checkout.path()));
        *self.code_mut(checkout) = code;
        // The user would not undo the protection of a volume, or a move of files, along with the code.
        self.layout = Layout {
            placement: layout.placement,
            ..self.deployed_layout
        };
        self.layout.lists_second_host |= layout.lists_second_host;
        true
    }

    pub(super) fn check_out_last_deployed(&mut self, checkout: Checkout) {
        if let Some(commit) = self.deployed.last().cloned() {
            self.check_out(checkout, &commit);
        }
    }

    /// Writes the files of a checkout, and publishes its image. Only the main checkout commits. Returns the current commit.
    pub(super) fn prepare(&mut self, checkout: Checkout) -> String {
        let code = *self.code_mut(checkout);
        let laptop = self.hosts.laptop();
        self.hosts.publish(code.tag);
        for (name, text) in files(&code, &self.layout, &self.hosts.queue.url()) {
            laptop.write(&format!("{}/{name}", checkout.path()), &text);
        }
        if checkout == Checkout::Main {
            laptop.run(&format!(
                "git add -A; git diff --cached --quiet || {GIT} commit -qm change"
            ));
        }
        let commit = laptop.run(&format!("git -C {} rev-parse HEAD", checkout.path()));
        self.commits
            .entry(commit.clone())
            .or_insert((code, self.layout));
        commit
    }

    pub(super) fn mark_deployed(&mut self, commit: String) {
        self.layout.excludes_ledger = true;
        self.deployed_layout = self.layout;
        self.deployed.push(commit);
    }
}
