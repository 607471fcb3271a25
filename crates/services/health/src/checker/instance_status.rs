//! What the catalog and the API learn of a checked instance.

use std::time::Duration;

use catalog::{InstanceRecord, ProxyMode, Status};
use discovery::{Diagnostic, rfc3339_from_now};
use tokio::time::Instant;

use super::{CheckResultDetails, MonitoredInstance};
use crate::{
    LocalInstanceUpdate,
    check::{Check, CheckKind},
    flap_damping::DAMPING_RULE_TEXT,
    named_ports,
    probe::{ProbeFailure, ProbeSuccess},
    status::{CheckStatus, FlapDampingStatus, whole_millis},
};

impl MonitoredInstance {
    /// Lists only the ports that an exited container never opened as refusing. Returns whether that
    /// changes its record.
    ///
    /// A removed service counts as down if one of its ports was open, even if it closed the port
    /// before it exited. A migration that merely inherits `EXPOSE` from a server's image must not.
    pub(super) fn settle_ports_at_exit(&mut self) -> bool {
        if !self.record.tags.is_in_compose_project() {
            return false;
        }
        let Some(opened) = &self.opened_ports else {
            return false;
        };
        let ports = named_ports::ports_to_test(&self.record).map(|port| port.port);
        let never_opened = Vec::from_iter(ports.filter(|port| !opened.contains(port)));
        let before = self.refusing_ports.replace(never_opened.clone());
        before.unwrap_or_default() != never_opened
    }

    /// Returns the end of the grace period, if the instance is unhealthy only by timeouts. Primaries
    /// run in mode `tcp` or with `OnUnhealthy=close`, so such instances are never late.
    pub(super) fn late_until(&self) -> Option<Instant> {
        let may_be_late = self.state.is_failing()
            && !self.is_unlabelled
            && !self.record.tags.closes_on_failure()
            && self.record.parsed_proxy_mode() != Some(ProxyMode::Tcp);
        self.grace.ends_at().filter(|_| may_be_late)
    }

    pub(super) fn is_late(&self) -> bool {
        self.late_until().is_some() && !self.is_leaving
    }

    pub(super) fn to_local_instance_update(&self) -> LocalInstanceUpdate {
        let mut record = self.record.clone();
        record
            .tags
            .set_non_listening_ports(self.refusing_ports.as_deref().unwrap_or_default());
        if let Some(crash) = self.plan.container_crash() {
            return LocalInstanceUpdate::Crashed {
                record: InstanceRecord {
                    status: Status::Unhealthy,
                    ..record
                },
                ended: crash.ended,
            };
        }
        // The user never asked for an unlabelled container to be checked, so report it as `Unknown`
        // in two cases. If its check fails, that must not raise an alert. If it only has a TCP
        // check, an open port must not create a healthy service named after the image.
        let tells_nothing = self.is_unlabelled
            && (self.state.status == Status::Unhealthy || self.plan.kind == CheckKind::Tcp);
        let status = match self.state.status {
            _ if tells_nothing => Status::Unknown,
            Status::Alive if self.is_leaving => Status::Draining,
            status => status,
        };
        record.status = status;
        if self.is_late() {
            record.tags.mark_as_late();
        }
        // An instance whose Docker health check is not passing may still get traffic while its
        // service has no healthy instance. Do not allow that if the instance is stopping or paused,
        // or if its ports have not been tested yet.
        let lacks_pass =
            matches!(&self.plan.check, Check::Docker { health } if health.healthy != Some(true));
        if lacks_pass && (self.is_leaving || self.refusing_ports.is_none()) {
            record.tags.clear_last_resort();
        }
        LocalInstanceUpdate::Present {
            record,
            checked: self.state.is_status_known(),
            can_serve: status == Status::Draining || self.state.damped_until().is_some(),
            container_names: self.container_names.clone(),
        }
    }

    /// Updates `details` from a check result. Returns whether they changed.
    pub(super) fn record_details(&mut self, result: &Result<ProbeSuccess, ProbeFailure>) -> bool {
        let details = match result {
            Ok(success) => CheckResultDetails {
                notice: success.notice.clone(),
                ..CheckResultDetails::default()
            },
            Err(failure) => CheckResultDetails {
                notice: self.details.notice.clone(),
                endpoint: failure.failed_endpoint(),
                has_answered: failure.got_server_response(),
            },
        };
        let has_changed = details != self.details;
        self.details = details;
        has_changed
    }

    /// Builds the check's current status, as the API shows it.
    pub(super) fn build_check_status(&self) -> CheckStatus {
        let policy = &self.plan.policy;
        let interval = if self.plan.check.has_constant_result() {
            Duration::ZERO
        } else {
            policy.interval
        };
        let notices = self.notices().chain(&self.plan.default_notice);
        let endpoint = self.details.endpoint.as_ref();
        CheckStatus {
            service: self.record.name.clone(),
            kind: self.plan.kind.as_str().into(),
            args: endpoint.map_or_else(|| self.plan.check.to_string(), ToString::to_string),
            notices: notices.map(Diagnostic::to_string).collect(),
            interval_ms: whole_millis(interval),
            timeout_ms: whole_millis(policy.timeout),
            rise: policy.rise,
            fall: policy.fall,
            status: self.state.status,
            in_a_row: self.state.in_a_row,
            last: self.last.clone(),
            damped: self.flap_damping_status(Instant::now()),
        }
    }

    pub(super) fn flap_damping_status(&self, now: Instant) -> Option<FlapDampingStatus> {
        let left = self.state.damped_until()?.saturating_duration_since(now);
        Some(FlapDampingStatus {
            rule: DAMPING_RULE_TEXT.to_owned(),
            until: rfc3339_from_now(left),
        })
    }
}
