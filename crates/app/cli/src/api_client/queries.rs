//! The API operations that read from an agent. If a command may print the raw response as JSON, the
//! operation returns a [`RawJsonResponse`].

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

#[cfg(target_os = "linux")]
use api::schema::DockerDaemonIdentity;
use api::schema::{
    BuiltinProxyStats, ClusterAccessRecords, ClusterEventHistory, ClusterProblems, Explanation,
    HealthCheckFailures, Homes, Hosts, Instance, InstanceDetail, InstanceStatus,
    InstanceWaitResponse, Instances, LocalStatusResponse, NameLookupResponse, Overview,
    ProjectInventory, Routes, Services, Settings, TrafficSummary,
};
use net::percent_encoded;
use problem::Error;
use serde::Deserialize;
use sys::text::values::format_duration;

use super::agent::{AgentClient, RawJsonResponse, with_query};

/// Extra time for the agent to probe its proxy process.
const PROXY_PROBE_EXTRA_TIMEOUT: Duration = Duration::from_secs(3);
/// Extra timeout for `/api/v2/explain`: the agent may queue the request, and query Docker or other
/// hosts.
const EXPLAIN_EXTRA_TIMEOUT: Duration = Duration::from_secs(5);
/// Extra timeout for requests for traffic statistics and cluster problems. To answer them, the
/// agent queries all hosts and waits for any that do not respond.
const TRAFFIC_EXTRA_TIMEOUT: Duration = Duration::from_secs(15);
/// Extra timeout for the agent to ask all other hosts where the data of stateful services is.
pub(super) const HOME_LOOKUP_EXTRA_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of unhealthy instances whose check failure is fetched.
const CHECK_FAILURES_FETCHED_MAX: usize = 8;

/// A filter for instances; the default matches all.
#[derive(Debug, Default)]
pub(crate) struct InstanceFilter<'a> {
    pub(crate) service: Option<&'a str>,
    pub(crate) host: Option<&'a str>,
    pub(crate) status: Option<InstanceStatus>,
}

/// The condition to wait for; by default, that one instance is healthy and routed.
#[derive(Debug, Default)]
pub(crate) struct WaitCondition<'a> {
    pub(crate) version: Option<&'a str>,
    pub(crate) count: Option<u16>,
    /// Whether to wait until no host routes to the instances, instead of until all hosts do.
    pub(crate) is_gone: bool,
}

impl AgentClient {
    pub(crate) async fn fetch_overview(&self) -> Result<Overview, Error> {
        self.get("/api/v2/overview").await?.deserialize()
    }

    pub(crate) async fn fetch_settings(&self) -> Result<Settings, Error> {
        self.get("/api/v2/settings").await?.deserialize()
    }

    /// Fetches the status of the agent's components.
    pub(crate) async fn fetch_local_status(&self) -> Result<LocalStatusResponse, Error> {
        self.get("/api/v2/local").await?.deserialize()
    }

    /// Like [`Self::fetch_local_status`], but makes the agent probe its proxy process first.
    pub(crate) async fn fetch_probed_status(&self) -> Result<LocalStatusResponse, Error> {
        self.get_with_extra_time("/api/v2/local?probe=true", PROXY_PROBE_EXTRA_TIMEOUT)
            .await?
            .deserialize()
    }

    #[cfg(target_os = "linux")]
    pub(crate) async fn fetch_docker_identity(&self) -> Result<DockerDaemonIdentity, Error> {
        self.get("/api/v2/engine").await?.deserialize()
    }

    /// Fetches the problems of the other members.
    pub(crate) async fn fetch_cluster_problems(&self) -> Result<ClusterProblems, Error> {
        self.get_with_extra_time("/api/v2/problems", TRAFFIC_EXTRA_TIMEOUT)
            .await?
            .deserialize()
    }

    pub(crate) async fn fetch_builtin_proxy_stats(&self) -> Result<BuiltinProxyStats, Error> {
        self.get("/api/v2/proxy").await?.deserialize()
    }

    pub(crate) async fn fetch_routes(&self) -> Result<Routes, Error> {
        self.get("/api/v2/routes").await?.deserialize()
    }

    /// Fetches the IP address at which the agent's host serves the service ports. Fails if there is
    /// none.
    pub(crate) async fn fetch_bind_ip(&self) -> Result<IpAddr, Error> {
        #[derive(Deserialize)]
        struct BindIpResponse {
            bind_ip: IpAddr,
        }
        let BindIpResponse { bind_ip } = self.get("/api/v2/routes").await?.deserialize()?;
        Ok(bind_ip)
    }

    pub(crate) async fn fetch_admissions(&self) -> Result<ClusterAccessRecords, Error> {
        self.get("/api/v2/admissions").await?.deserialize()
    }

    /// Returns the reason why the agent does not have the keys of its cluster.
    pub(crate) async fn missing_keys_reason(&self) -> Result<Option<String>, Error> {
        let admissions: ClusterAccessRecords = self
            .get("/api/v2/admissions?lists=false")
            .await?
            .deserialize()?;
        Ok(admissions.exclusion)
    }

    pub(crate) async fn fetch_hosts(&self) -> Result<Hosts, Error> {
        self.fetch_hosts_response().await?.deserialize()
    }

    pub(crate) async fn fetch_hosts_response(&self) -> Result<RawJsonResponse<Hosts>, Error> {
        self.get("/api/v2/hosts").await
    }

    pub(crate) async fn fetch_services(&self) -> Result<Services, Error> {
        self.fetch_services_response().await?.deserialize()
    }

    pub(crate) async fn fetch_services_response(&self) -> Result<RawJsonResponse<Services>, Error> {
        self.get("/api/v2/services").await
    }

    pub(crate) async fn fetch_instances(&self) -> Result<Instances, Error> {
        self.fetch_filtered_instances(InstanceFilter::default())
            .await?
            .deserialize()
    }

    pub(crate) async fn fetch_filtered_instances(
        &self,
        filter: InstanceFilter<'_>,
    ) -> Result<RawJsonResponse<Instances>, Error> {
        let query = [
            ("service", filter.service),
            ("host", filter.host),
            ("status", filter.status.as_ref().map(InstanceStatus::as_str)),
        ];
        self.get(&with_query("/api/v2/instances", &query)).await
    }

    pub(crate) async fn fetch_instance_detail(
        &self,
        host: &str,
        id: &str,
    ) -> Result<InstanceDetail, Error> {
        let (host, id) = (percent_encoded(host), percent_encoded(id));
        let path = format!("/api/v2/instances/{host}/{id}");
        self.get(&path).await?.deserialize()
    }

    /// Fetches why the health checks of unhealthy instances failed, for those whose hosts respond.
    pub(crate) async fn fetch_check_failures(
        &self,
        instances: &[&Instance],
    ) -> HealthCheckFailures {
        let mut failures = HealthCheckFailures::new();
        let unhealthy = instances.iter().filter(|instance| instance.is_unhealthy());
        for instance in unhealthy.take(CHECK_FAILURES_FETCHED_MAX) {
            let (host, id) = (&instance.hostname, &instance.id);
            let detail = self.fetch_instance_detail(host, id).await;
            if let Some(failure) = detail.ok().and_then(|detail| detail.failure) {
                failures.insert((host.clone(), id.clone()), failure);
            }
        }
        failures
    }

    /// Looks up a name as a service and as a container on the agent's host.
    pub(crate) async fn look_up_name(&self, name: &str) -> Result<NameLookupResponse, Error> {
        let path = format!("/api/v2/names/{}", encode_path_segment(name));
        self.get(&path).await?.deserialize()
    }

    pub(crate) async fn fetch_explanation(&self, subject: &str) -> Result<Explanation, Error> {
        let path = format!("/api/v2/explain/{}", encode_path_segment(subject));
        self.get_with_extra_time(&path, EXPLAIN_EXTRA_TIMEOUT)
            .await?
            .deserialize()
    }

    /// Waits until all hosts confirm that the instances selected by `selector`, a name or an ID,
    /// meet `condition`.
    pub(crate) async fn wait_for_instances(
        &self,
        selector: &str,
        condition: WaitCondition<'_>,
        timeout: Duration,
    ) -> Result<RawJsonResponse<InstanceWaitResponse>, Error> {
        let path = format!("/api/v2/wait/{}", percent_encoded(selector));
        let (time, count) = (
            format_duration(timeout),
            condition.count.map(|count| count.to_string()),
        );
        let query = [
            ("timeout", Some(&*time)),
            ("version", condition.version),
            ("count", count.as_deref()),
            ("gone", condition.is_gone.then_some("true")),
        ];
        self.get_with_extra_time(&with_query(&path, &query), timeout)
            .await
    }

    pub(crate) async fn fetch_history(
        &self,
        since: Duration,
        service: Option<&str>,
    ) -> Result<RawJsonResponse<ClusterEventHistory>, Error> {
        let since = format_duration(since);
        let query = [("since", Some(&*since)), ("service", service)];
        self.get(&with_query("/api/v2/history", &query)).await
    }

    pub(crate) async fn fetch_traffic(
        &self,
        window: &str,
        service: Option<&str>,
    ) -> Result<TrafficSummary, Error> {
        self.fetch_traffic_response(window, service)
            .await?
            .deserialize()
    }

    pub(crate) async fn fetch_traffic_response(
        &self,
        window: &str,
        service: Option<&str>,
    ) -> Result<RawJsonResponse<TrafficSummary>, Error> {
        let query = [("window", Some(window)), ("service", service)];
        let path = with_query("/api/v2/traffic", &query);
        self.get_with_extra_time(&path, TRAFFIC_EXTRA_TIMEOUT).await
    }

    /// Fetches the traffic of the last minute, without extra time for hosts that do not respond.
    #[cfg(target_os = "linux")]
    pub(crate) async fn fetch_last_minute_traffic(
        &self,
        service: &str,
    ) -> Result<TrafficSummary, Error> {
        let path = with_query("/api/v2/traffic", &[("service", Some(service))]);
        self.get(&path).await?.deserialize()
    }

    /// Fetches the homes (the hosts that hold the data of stateful services). With `probes`,
    /// the agent also checks whether each of these hosts responds.
    pub(crate) async fn fetch_homes(&self, probes: bool) -> Result<Homes, Error> {
        let path = format!("/api/v2/homes?probe={probes}");
        self.get_with_extra_time(&path, HOME_LOOKUP_EXTRA_TIMEOUT)
            .await?
            .deserialize()
    }

    /// Fetches from each host the list of a project's containers and data.
    pub(crate) async fn fetch_project_inventories(
        &self,
        project: &str,
    ) -> Result<ProjectInventory, Error> {
        let path = format!("/api/v2/inventories/{}", percent_encoded(project));
        self.get_with_extra_time(&path, HOME_LOOKUP_EXTRA_TIMEOUT)
            .await?
            .deserialize()
    }
}

/// Returns the URL at which an agent sends its whole catalog after each change, in the format of Go
/// Sidecar.
pub fn legacy_catalog_watch_url(address: SocketAddr) -> String {
    format!("http://{address}/api/watch?by_service=false")
}

/// Percent-encodes a path segment, including dots, because `.` and `..` would be resolved.
fn encode_path_segment(segment: &str) -> String {
    percent_encoded(segment).replace('.', "%2E")
}
