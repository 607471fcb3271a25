//! Classic mode: a configuration file rendered from a template, and a HAProxy reload for every
//! change.
//!
//! The steps are: render, compare, write a temporary file, verify, install, reload. A failed step
//! leaves the file and HAProxy unchanged. The first change is applied at once. Later changes wait
//! for the hold-down (the minimum time between reloads) and are then applied together. A HAProxy
//! that has died is restarted.
//!
//! The routes normally move traffic back to recovered nearby instances gradually. In this mode such
//! instances get their full weight at once, because each step would cost a reload.
//!
//! With the built-in template on Linux, a connection is dropped if the instance does not read from
//! it for 25 s, just as if its host were dead. With HAProxy 2.2, or with custom reload or verify
//! commands, TCP keepalive times are not configured, so idle connections to a dead host stay open.

use std::{fmt::Display, path::Path, time::SystemTime};

use catalog::Timestamp;
use problem::{Problem, ProblemReporter};
use routes::{Routes, RoutingView};
use sys::{
    files::{file_fingerprint::FileFingerprint, user_file},
    platform::Platform,
};
use tokio::{task::block_in_place, time::Instant};
use tracing::{debug, info};

use super::{
    HaproxyConfig,
    capacity::{HaproxyCapacity, ProcessLimits},
    config_file::ConfigFile,
    error::HaproxyError,
    instances::{TemplateCatalog, TemplateOmissionReason},
    process::HaproxyProcess,
    reconciliation::{ManagedHaproxy, ReconcileScope},
    routes_haproxy_can_serve,
    template::{self, TemplateSettings},
};

/// The `maxconn` that the built-in template prefers. `STATS_LISTENER_COUNT` is the number of
/// ports that the template opens for HAProxy's statistics page.
const TEMPLATE_MAXCONN: u64 = 4096;
const STATS_LISTENER_COUNT: usize = 1;
/// Oldest HAProxy version that can configure TCP keepalive times.
const KEEPALIVE_MIN_VERSION: (u32, u32) = (2, 3);

/// Controls HAProxy in classic mode: renders a configuration file and reloads HAProxy on each
/// change.
#[derive(Debug, Default)]
pub(super) struct ClassicMode {
    /// The configuration that HAProxy runs. It is rendered with a fixed timestamp, so that a new
    /// rendering differs only if something real has changed.
    applied_config: Option<String>,
    /// Whether the applied configuration reflects the newest routes, catalog and template.
    is_current: bool,
    /// Metadata of the template file at the last check, to detect changes.
    template_fingerprint: Option<FileFingerprint>,
    omissions: ProblemReporter,
    has_keepalive_times: bool,
    /// Earliest time of the next reload.
    hold_down_end: Option<Instant>,
}

impl ClassicMode {
    /// Makes HAProxy run the configuration of `view`.
    pub(super) async fn reconcile(
        &mut self,
        haproxy: &mut ManagedHaproxy,
        view: &RoutingView,
        scope: ReconcileScope,
    ) -> Result<(), HaproxyError> {
        haproxy.status.is_running = haproxy.process.is_running();
        let template = haproxy.process.config.template_file.as_deref();
        let template = template.and_then(FileFingerprint::from_path);
        self.is_current &= scope == ReconcileScope::Whole
            && template == self.template_fingerprint
            && haproxy.status.is_running != Some(false);
        self.template_fingerprint = template;
        if self.is_current {
            return Ok(());
        }
        if let Some(end) = self.hold_down_end.filter(|end| *end > Instant::now()) {
            return Err(HaproxyError::Deferred(end));
        }
        if self.applied_config.is_none() {
            self.restore_backup_and_check_version(&haproxy.process)
                .await;
        }
        // When nearby instances recover, the routes raise their weight gradually. Use the final
        // weight at once here: reloading HAProxy for each step would cost more than it helps.
        let routes = routes_haproxy_can_serve(&view.routes.with_ramp_up_completed(), haproxy.bind);
        let mut catalog = TemplateCatalog::new(&view.catalog, &routes);
        // A user's template may need the same order on all hosts, as for `backup` or a hash.
        if haproxy.process.config.template_file.is_none() {
            catalog.rotate_instances(routes::first_turn(&view.catalog.hostname));
        }
        self.report_omitted_instances(&catalog);
        self.render_and_reload(haproxy, &catalog, &routes).await?;
        self.is_current = true;
        let missing = catalog.omitted.into_iter().filter(|omitted| {
            // Do not report an instance with only UDP ports as missing, since HAProxy never serves
            // UDP.
            !matches!(&omitted.reason, TemplateOmissionReason::PortsDiffer { has, .. } if has.is_empty())
        });
        let missing = missing.map(|omitted| (omitted.hostname, omitted.id));
        haproxy.served.missing_instances = missing.collect();
        haproxy.served.routes = view.routes.number;
        Ok(())
    }

    async fn restore_backup_and_check_version(&mut self, process: &HaproxyProcess) {
        let config = &process.config;
        if ConfigFile::new(&config.config_file).restore_backup() {
            info!("reverted an unconfirmed configuration of an earlier run");
        }
        // Check HAProxy's version only if the agent runs the binary itself. A custom reload or
        // verify command may run a different binary.
        if config.reload_command.is_none() && config.verify_command.is_none() {
            let version = process.version().await.map(|(number, _)| number);
            self.has_keepalive_times = version >= Some(KEEPALIVE_MIN_VERSION);
        }
    }

    /// Renders the configuration, and reloads HAProxy unless it already runs that configuration.
    async fn render_and_reload(
        &mut self,
        haproxy: &mut ManagedHaproxy,
        catalog: &TemplateCatalog,
        routes: &Routes,
    ) -> Result<(), HaproxyError> {
        let (process, config) = (&haproxy.process, &haproxy.process.config);
        let (name, source) = read_template(config).map_err(error_mapper_for_step("template"))?;
        let settings = TemplateSettings {
            bind: haproxy.bind,
            user: &config.user,
            group: &config.group,
            use_hostnames: config.use_hostnames,
            stats_socket: &config.admin_socket(),
            capacity: compute_capacity(config, catalog),
            has_keepalive_times: self.has_keepalive_times,
            has_syslog: haproxy.has_syslog,
        };
        let render = |now| {
            block_in_place(|| template::render(&name, &source, catalog, &settings, now))
                .map_err(error_mapper_for_step("template"))
        };
        let timeless = render(Timestamp::EPOCH)?;
        let is_same = self.applied_config.as_ref() == Some(&timeless);
        if is_same && haproxy.status.is_running != Some(false) {
            return Ok(());
        }
        let mut content = render(SystemTime::now().into())?;
        // HAProxy rejects a file without a final newline.
        if !content.ends_with('\n') {
            content.push('\n');
        }
        let file = ConfigFile::new(&config.config_file);
        let collect = haproxy.counters.save_before_reload(routes);
        if let Err(error) = install_and_reload(process, &file, &content, collect).await {
            file.restore_backup();
            return Err(error);
        }
        file.discard_backup();
        self.applied_config = Some(timeless);
        self.hold_down_end = Some(Instant::now() + config.hold_down);
        haproxy.status.is_running = process.is_running();
        haproxy.status.count_reload(is_same);
        if !is_same {
            let services = catalog.services.len();
            info!(services, "HAProxy runs a new configuration");
        }
        Ok(())
    }

    fn report_omitted_instances(&mut self, catalog: &TemplateCatalog) {
        self.omissions
            .replace_problems(catalog.omitted.iter().map(|omitted| {
                let (service, id, host) = (&omitted.service, &omitted.id, &omitted.hostname);
                let what = format!(
                    "instance is left out of HAProxy's configuration: {service} {id} at {host}"
                );
                let problem = Problem::warning("route", what)
                    .with_subject(id)
                    .with_cause(&omitted.reason);
                problem.with_remedy("set the same labels on all instances")
            }));
    }
}

fn error_mapper_for_step<E: Display>(step: &'static str) -> impl Fn(E) -> HaproxyError {
    move |error| HaproxyError::Step(step, error.to_string())
}

/// Verifies and installs a configuration, and reloads HAProxy.
async fn install_and_reload(
    process: &HaproxyProcess,
    file: &ConfigFile,
    content: &str,
    before_reload: impl Future<Output = ()>,
) -> Result<(), HaproxyError> {
    let config = &process.config;
    let socket = find_handover_socket(&file.text());
    let draft = block_in_place(|| file.write_draft(content))?;
    let verify = async || {
        process
            .verify_config(file.draft_path())
            .await
            .map_err(error_mapper_for_step("verify"))
    };
    let command = config.verify_command.as_ref();
    if command.is_none_or(|command| {
        process
            .command_with_config_path(command, file.draft_path())
            .is_some()
    }) {
        verify().await?;
        block_in_place(|| file.replace_with_draft(draft))?;
    } else {
        // The custom verify command does not contain the configuration file's path, so it cannot be
        // pointed at the draft. Install the draft first, and verify it in place.
        block_in_place(|| file.replace_with_draft(draft))?;
        verify().await?;
    }
    before_reload.await;
    let can_hand_over = config.reload_command.is_none() && !process.pids().is_empty();
    if let Some(socket) = socket.filter(|_| can_hand_over) {
        match process.start_daemon(&["-x", &socket]).await {
            Ok(()) => return Ok(()),
            Err(error) => {
                debug!(%error, "HAProxy cannot take over the listeners; it opens its own");
            }
        }
    }
    process
        .start_daemon(&[])
        .await
        .map_err(error_mapper_for_step("reload"))
}

/// Returns the connection and thread limits. They are computed only if this agent starts HAProxy;
/// with a custom reload command the process limits are unknown.
fn compute_capacity(config: &HaproxyConfig, catalog: &TemplateCatalog) -> HaproxyCapacity {
    if config.reload_command.is_some() {
        return HaproxyCapacity {
            connections: TEMPLATE_MAXCONN,
            threads: None,
        };
    }
    let ports = catalog.services.values().map(|service| service.ports.len());
    let ports = ports.sum::<usize>() + catalog.vacant.len() + STATS_LISTENER_COUNT;
    ProcessLimits::for_next_worker(None).fit_capacity(ports as u64, TEMPLATE_MAXCONN)
}

/// Returns the template's name and source.
fn read_template(config: &HaproxyConfig) -> Result<(String, String), String> {
    let Some(path) = &config.template_file else {
        return Ok((
            "haproxy.cfg".to_owned(),
            template::built_in_template(Platform::CURRENT, config.restricts_statistics),
        ));
    };
    let bytes =
        std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    // As in Go, a template may contain invalid UTF-8.
    let source = user_file::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes));
    Ok((name.into_owned(), source.into_owned()))
}

/// Returns the socket over which a HAProxy with this configuration passes its listeners to a
/// successor.
fn find_handover_socket(text: &str) -> Option<String> {
    let mut sockets = text.lines().filter_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let ["stats", "socket", path, options @ ..] = &words[..] else {
            return None;
        };
        let hands_over = options
            .windows(2)
            .any(|pair| pair == ["expose-fd", "listeners"]);
        (hands_over && path.starts_with('/')).then(|| (*path).to_owned())
    });
    sockets.find(|path| Path::new(path).exists())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use catalog::{
        CatalogState as Catalog, LocalHost, Locality, LocalityPolicy, RecordAuthor,
        RecordExpiryPolicy,
    };
    use routes::RouteDeriver;

    use super::*;
    use crate::haproxy::test_script::{classic_mode_test_config, plane_for_test};
    use proxy::{
        plane::DataPlane as _,
        test_data::{instance_record, now},
    };

    #[tokio::test(flavor = "multi_thread")]
    async fn missing_final_newline_is_added() {
        let dir = tempfile::tempdir().unwrap();
        let template_file = dir.path().join("template");
        std::fs::write(&template_file, "global\n    daemon").unwrap();
        let mut config = classic_mode_test_config(dir.path());
        config.template_file = Some(template_file);
        let view = Arc::new(RoutingView::empty("here", "lab"));
        plane_for_test(&config).apply_routing_view(&view).await;
        let text = std::fs::read_to_string(&config.config_file).unwrap();
        assert_eq!(text, "global\n    daemon\n");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn changed_zone_of_a_host_changes_the_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let config = classic_mode_test_config(dir.path());
        let mut catalog = Catalog::new("here", "lab");
        for host in ["here", "far"] {
            catalog.mark_member_up(host, RecordExpiryPolicy::Membership, now());
            let mut instance = instance_record(host, "1", "web", &[(10_000, 8001)]);
            instance.locality = Some(LocalityPolicy::Zone);
            catalog
                .merge_record(instance, RecordAuthor::Own, now())
                .unwrap();
        }
        let mut deriver = RouteDeriver::with_advertised_ip([10, 0, 0, 1].into());
        let mut plane = plane_for_test(&config);
        for (zone, servers) in [("b", 1), ("a", 2), ("b", 1)] {
            for (host, zone) in [("here", "a"), ("far", zone)] {
                let (zone, region) = (zone.to_owned(), String::new());
                catalog.set_locality(host, Some(Locality { zone, region }));
            }
            let routes = deriver.derive(catalog.snapshot(), &LocalHost::default());
            let number = routes.number;
            let view = Arc::new(RoutingView {
                catalog: Arc::new(catalog.snapshot().clone()),
                routes,
                is_routing: true,
                ..RoutingView::empty("here", "lab")
            });
            plane.apply_routing_view(&view).await;
            assert_eq!(plane.report().served.unwrap().routes, number);
            let text = std::fs::read_to_string(&config.config_file).unwrap();
            let count =
                text.matches(" cookie far-").count() + text.matches(" cookie here-").count();
            assert_eq!(count, servers, "{text}");
        }
    }
}
