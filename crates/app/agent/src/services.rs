//! Start-up of service discovery, health checks and webhooks for the services of this host.

use std::sync::Arc;

use api::webhooks::{self, WebhookDispatcher};
use catalog::{CatalogInstanceChange, Snapshot};
use config::{DiscoverySourceSelection, checks::health_config};
use discovery::{SourceEvent, SourceName, WebhookUrls};
use health::{HealthConfig, LocalInstanceUpdate};
use keys::key_file::GossipKeySource;
use net::{connector::Dialer, http_client::HttpClient};
use routes::RoutingView;
use sys::journal::SharedJournal;
use tokio::sync::{mpsc, watch};
use tracing::info;

use super::{Agent, stored_state::StateFromPreviousRun};

/// Capacity of the queues from discovery to the health checker, and from there to the catalog
/// writer. Senders wait while a queue is full.
const EVENT_QUEUE_DEPTH: usize = 1024;

impl Agent {
    /// Returns the initial discovery sources.
    pub(super) async fn initial_sources(&self) -> Vec<SourceName> {
        match &self.config.discovery {
            DiscoverySourceSelection::Chosen(sources) => {
                if sources.is_empty() {
                    info!("no discovery: this host announces no services");
                }
                sources.clone()
            }
            DiscoverySourceSelection::Automatic => {
                discovery::detect_available_sources(
                    &self.config.docker,
                    &self.config.static_file,
                    &self.resolver,
                )
                .await
            }
        }
    }

    pub(super) fn start_discovery(
        &self,
        sources: &[SourceName],
        stored: &StateFromPreviousRun,
    ) -> mpsc::Receiver<(SourceName, SourceEvent)> {
        let (events_tx, events_rx) = mpsc::channel(EVENT_QUEUE_DEPTH);
        let settings = discovery::DiscoverySettings {
            docker: self.config.docker.clone(),
            docker_naming: self.config.docker_naming.clone(),
            docker_rules: discovery::docker::LabelValidationRules {
                agent_ports: self.reserved_agent_ports(),
                bind_ip: self.config.bind_ip,
                check_diagnostics: health::fix_diagnostics,
            },
            docker_images: discovery::docker::ImageLabelPolicy {
                trusted: self.config.trusted_images.clone(),
                routed: stored.routed_repositories.clone(),
            },
            docker_hold: self.config.docker_outage_grace_period,
            kubernetes: self.config.kubernetes.clone(),
            static_file: self.config.static_file.clone(),
            hostname: self.config.node_name.clone(),
            advertise_rx: self.advertise_tx.subscribe(),
            has_gossip_key: self.config.gossip_security.keys != GossipKeySource::None,
            status_tx: self.statuses.sources_tx.clone(),
            host_tx: self.host_tx.clone(),
            jobs_tx: self.jobs_tx.clone(),
            reload_rx: self.reloads_tx.subscribe(),
        };
        let automatic = self.config.discovery == DiscoverySourceSelection::Automatic;
        sys::task::spawn_tracked(
            &self.tasks,
            discovery::run(
                settings,
                sources.to_vec(),
                automatic,
                self.resolver.clone(),
                events_tx,
                self.shutdown.clone(),
            ),
        );
        events_rx
    }

    /// Starts the health checks of discovered instances. Returns the receivers of checked
    /// instances, for the writer, and of webhook URLs.
    pub(super) fn start_health_checks(
        &self,
        source_events_rx: mpsc::Receiver<(SourceName, SourceEvent)>,
        views_rx: &watch::Receiver<Arc<RoutingView>>,
    ) -> (
        mpsc::Receiver<LocalInstanceUpdate>,
        watch::Receiver<WebhookUrls>,
    ) {
        let (updates_tx, updates_rx) = mpsc::channel(EVENT_QUEUE_DEPTH);
        let (listeners_tx, listeners_rx) = watch::channel(WebhookUrls::new());
        let (advertise_rx, checks_tx) = (
            self.advertise_tx.subscribe(),
            self.statuses.checks_tx.clone(),
        );
        let config = HealthConfig {
            listeners_tx,
            catalog_rx: self.start_catalog_publisher(views_rx.clone()),
            withdrawal: self.withdrawal.clone(),
            host_tx: self.host_tx.clone(),
            ..health_config(&self.config, advertise_rx, checks_tx)
        };

        sys::task::spawn_tracked(
            &self.tasks,
            health::run(
                config,
                self.instance_dialer(),
                source_events_rx,
                updates_tx,
                self.shutdown.clone(),
            ),
        );
        (updates_rx, listeners_rx)
    }

    /// Publishes the catalog of each view, for the health checks, which know nothing of routes.
    fn start_catalog_publisher(
        &self,
        mut views_rx: watch::Receiver<Arc<RoutingView>>,
    ) -> watch::Receiver<Arc<Snapshot>> {
        let (catalog_tx, catalog_rx) = watch::channel(views_rx.borrow().catalog.clone());
        let shutdown = self.shutdown.clone();
        sys::task::spawn_tracked(&self.tasks, async move {
            while let Some(Ok(())) = shutdown.run_until_cancelled(views_rx.changed()).await {
                catalog_tx.send_replace(views_rx.borrow_and_update().catalog.clone());
            }
        });
        catalog_rx
    }

    /// Returns a dialer that also reaches the containers which discovery has found to be isolated
    /// from this host.
    fn instance_dialer(&self) -> Dialer {
        let host_rx = self.host_tx.subscribe();
        let resolver = self.resolver.clone().with_static_addresses(host_rx.clone());
        Dialer::new(resolver).with_namespace_lookup(move |listed| {
            let host = host_rx.borrow();
            let (_, namespace) = host.isolated_namespaces().find(|(ip, _)| *ip == listed)?;
            Some(namespace)
        })
    }

    pub(super) fn start_webhooks(
        &self,
        changes: SharedJournal<CatalogInstanceChange>,
        views_rx: &watch::Receiver<Arc<RoutingView>>,
        listeners_rx: watch::Receiver<WebhookUrls>,
    ) {
        let settings = webhooks::WebhookSettings {
            urls: self.config.listeners.clone(),
            hostname: self.config.node_name.clone(),
            changes,
            views_rx: views_rx.clone(),
            client: HttpClient::new(self.instance_dialer()),
            status_tx: self.statuses.listeners_tx.clone(),
        };
        // Start the dispatcher here, not in its task, so that it subscribes before the catalog
        // writer makes its first change.
        let dispatcher = WebhookDispatcher::start(settings);
        self.spawn_until_shutdown(dispatcher.follow_listeners(listeners_rx));
    }
}
