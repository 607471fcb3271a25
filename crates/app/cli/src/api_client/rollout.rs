//! Implements the agent operations that a rollout needs, through the local agent's API.

use std::{collections::BTreeSet, time::Duration};

use api::schema::{
    DeployLockResponse, DrainResponse, Instance, InstanceWaitResponse, RecordDeployResult,
    TrafficHoldState, encode,
};
use catalog::Status;
use compose::deploy::effects::{self, HealthCheckResult, InstanceCallStats};
use deploy_state::{DeployEvent, DeployStatus, ServiceStatus};
use net::percent_encoded;
use problem::Error;

use super::agent::with_query;
use crate::api_client::{
    agent::AgentClient,
    mutations::{DrainAction, DrainTimeouts},
    queries::{InstanceFilter, WaitCondition},
};

/// Extra timeout for acquiring a deploy lock. The agent has to ask other hosts to grant the lock.
const DEPLOY_LOCK_EXTRA_TIMEOUT: Duration = Duration::from_secs(30);
/// Extra timeout for a deploy status request. The agent first queries Docker, and then asks all
/// hosts for their traffic statistics.
const STATUS_EXTRA_TIMEOUT: Duration = Duration::from_secs(15);

impl AgentClient {
    pub(crate) async fn record_deploy_event(
        &self,
        project: &str,
        event: &DeployEvent,
    ) -> Result<(), Error> {
        let path = format!("/api/v2/deploys/{}/events", percent_encoded(project));
        self.post::<RecordDeployResult>(&path, Some(encode(event)), STATUS_EXTRA_TIMEOUT)
            .await
            .map(drop)
    }

    pub(crate) async fn fetch_deploy_status(
        &self,
        project: &str,
        asks_peers: bool,
    ) -> Result<Vec<ServiceStatus>, Error> {
        let path = format!(
            "/api/v2/deploys/{}/status?peers={asks_peers}",
            percent_encoded(project)
        );
        Ok(self
            .get_with_extra_time::<DeployStatus>(&path, STATUS_EXTRA_TIMEOUT)
            .await?
            .deserialize()?
            .services)
    }
}

pub(crate) struct RolloutAgent<'a> {
    pub(crate) api: &'a AgentClient,
    pub(crate) hostname: &'a str,
}

impl effects::AgentApi for RolloutAgent<'_> {
    async fn instances(&self, service: &str) -> Result<Vec<Instance>, Error> {
        let filter = InstanceFilter {
            service: Some(service),
            ..InstanceFilter::default()
        };
        Ok(self
            .api
            .fetch_filtered_instances(filter)
            .await?
            .deserialize()?
            .instances)
    }

    async fn health_check_result(&self, id: &str) -> Result<HealthCheckResult, Error> {
        Ok(
            match self
                .api
                .fetch_instance_detail(self.hostname, id)
                .await?
                .check
            {
                Some(check) if check.status == Status::Alive => HealthCheckResult::Passes,
                Some(check) => check.last.map_or(HealthCheckResult::NoResult, |last| {
                    HealthCheckResult::Fails(last.summary)
                }),
                None => HealthCheckResult::NoResult,
            },
        )
    }

    async fn call_stats(&self, service: &str) -> Result<Vec<InstanceCallStats>, Error> {
        let services = self.api.fetch_last_minute_traffic(service).await?.services;
        let instances = services.into_iter().flat_map(|service| service.instances);
        let calls = instances.map(|instance| InstanceCallStats {
            id: instance.id,
            total: instance.total,
            errors: instance.errors,
            error_share: instance.error_share,
            waiting: instance.waiting,
        });
        Ok(calls.collect())
    }

    async fn ports_with_calls(&self, id: &str) -> Result<BTreeSet<u16>, Error> {
        let detail = self.api.fetch_instance_detail(self.hostname, id).await?;
        Ok(detail.called_ports.into_iter().collect())
    }

    async fn drain(
        &self,
        id: &str,
        timeout: Duration,
        wait: Duration,
        idle: Duration,
    ) -> Result<DrainResponse, Error> {
        let times = DrainTimeouts {
            timeout: Some(timeout),
            wait: Some(wait),
            idle: Some(idle),
        };
        self.api
            .set_instance_drain(id, DrainAction::Drain, times)
            .await?
            .deserialize()
    }

    async fn undrain(&self, id: &str) -> Result<(), Error> {
        self.api
            .set_instance_drain(id, DrainAction::Undrain, DrainTimeouts::default())
            .await?;
        Ok(())
    }

    async fn wait_until_routed(
        &self,
        id: &str,
        timeout: Duration,
    ) -> Result<InstanceWaitResponse, Error> {
        self.api
            .wait_for_instances(id, WaitCondition::default(), timeout)
            .await?
            .deserialize()
    }

    async fn pause_local_routing(&self, service: &str, except: &[&str]) -> Result<(), Error> {
        let path = format!("/api/v2/holds/{}/take", percent_encoded(service));
        let path = with_query(&path, &[("except", Some(&except.join(",")))]);
        self.api
            .post_without_body::<TrafficHoldState>(&path, Duration::ZERO)
            .await?;
        Ok(())
    }

    async fn resume_routing(&self, service: &str) -> Result<(), Error> {
        let path = format!("/api/v2/holds/{}/end", percent_encoded(service));
        self.api
            .post_without_body::<TrafficHoldState>(&path, Duration::ZERO)
            .await?;
        Ok(())
    }

    async fn report_event(&self, project: &str, event: &DeployEvent) -> Result<(), Error> {
        self.api.record_deploy_event(project, event).await
    }

    async fn compare_with_desired_state(
        &self,
        project: &str,
        asks_peers: bool,
    ) -> Result<Vec<ServiceStatus>, Error> {
        self.api.fetch_deploy_status(project, asks_peers).await
    }

    async fn try_acquire_deploy_lock(&self, service: &str) -> Result<DeployLockResponse, Error> {
        let path = format!("/api/v2/turns/{}/take", percent_encoded(service));
        self.api
            .post_without_body(&path, DEPLOY_LOCK_EXTRA_TIMEOUT)
            .await?
            .deserialize()
    }

    async fn release_deploy_lock(&self, service: &str) -> Result<(), Error> {
        let path = format!("/api/v2/turns/{}/end", percent_encoded(service));
        self.api
            .post_without_body::<DeployLockResponse>(&path, Duration::ZERO)
            .await?;
        Ok(())
    }
}
