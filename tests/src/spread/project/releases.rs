//! Good and broken releases of a random project. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::{MISSING_PROGRAM, Project};

/// The release of each server, as its answers give it: that of the image, a dot, and that of the Compose file.
pub(in crate::spread) type Releases = BTreeMap<String, String>;

/// The fault of a broken release. `lab-spread` knows them by these names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::spread) enum Fault {
    Crash,
    OnlySidePort,
    WrongPort,
}

impl Project {
    /// Changes one server or more. It also drops the wrong health checks, which `up` ignores and `deploy` rejects.
    pub(in crate::spread) fn release_well(&mut self) {
        for service in self.services.values_mut() {
            if service["healthcheck"]["test"][1] == MISSING_PROGRAM
                && let Some(settings) = service.as_object_mut()
            {
                settings.remove("healthcheck");
            }
        }
        let server = self.any_server();
        self.renew_with_others(&server, None);
    }

    /// Breaks a server, and may change others. `called` has the servers that other services have called.
    pub(in crate::spread) fn release_badly(&mut self, called: &BTreeSet<&str>) -> (String, Fault) {
        let server = self.any_server();
        // A port that is neither declared nor called looks like a side port, which a release may close.
        let fault = if called.contains(server.as_str()) || self.listens_as_declared(&server) {
            self.pick(&[Fault::Crash, Fault::OnlySidePort, Fault::WrongPort])
        } else {
            Fault::Crash
        };
        self.renew_with_others(&server, Some(fault));
        (server, fault)
    }

    /// Returns to the files and images of the last good release, with or without a new version of the broken server.
    pub(in crate::spread) fn repair(&mut self, server: &str, good: Self) {
        self.services = good.services;
        self.images = good.images;
        if self.one_in(2) {
            self.renew(server, None);
        }
    }

    pub(in crate::spread) fn releases(&self) -> Releases {
        let release_of = |name: &String| {
            let image = self.recipe(name).variables.get("IMAGE_RELEASE");
            let file = self.services[name]["environment"]["FILE_RELEASE"].as_str();
            let image = image.map_or("0", String::as_str);
            (name.clone(), format!("{image}.{}", file.unwrap_or("0")))
        };
        self.places.keys().map(release_of).collect()
    }

    /// Whether the old release of a server has to return after a failure.
    pub(in crate::spread) fn is_taken_back(&self, server: &str) -> bool {
        let action = &self.services[server]["deploy"]["update_config"]["failure_action"];
        !self.has_data(server) || action == "rollback"
    }

    fn renew_with_others(&mut self, server: &str, fault: Option<Fault>) {
        let others = self.places.keys().filter(|name| *name != server);
        let others: Vec<_> = others.cloned().collect();
        for other in others {
            if self.one_in(2) {
                self.renew(&other, None);
            }
        }
        self.renew(server, fault);
    }

    /// Changes a variable of a server, or the image behind its tag.
    fn renew(&mut self, server: &str, fault: Option<Fault>) {
        self.releases_made += 1;
        let number = self.releases_made.to_string();
        let fault = fault.map(|fault| ("FAULT", format!("{server}:{fault:?}")));
        let odds = if self.recipe(server).is_built { 4 } else { 2 };
        if self.one_in(odds) {
            let service = self.services.entry(server.to_owned()).or_default();
            for (name, value) in fault.into_iter().chain([("FILE_RELEASE", number)]) {
                service["environment"][name] = json!(value);
            }
        } else {
            let image = self.image_of(server).to_owned();
            let variables = &mut self.images.entry(image).or_default().variables;
            variables.insert("IMAGE_RELEASE", number);
            variables.extend(fault);
        }
    }

    fn listens_as_declared(&self, server: &str) -> bool {
        let service = &self.services[server];
        let mut words = service["command"].as_array().into_iter().flatten();
        let inherited = &self.recipe(server).exposed;
        service["expose"][0].is_string()
            || self.published_port(server).is_some()
            || words.any(|word| inherited.iter().any(|port| word == port))
    }
}
