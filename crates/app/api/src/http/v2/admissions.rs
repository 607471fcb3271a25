//! `/api/v2/admissions`: invitations, expulsions and guests, and the history events derived from
//! them. Every agent stores the complete lists, so no other host is queried.

use std::time::SystemTime;

use catalog::{Fingerprint, Timestamp};
use history::{AdmissionChange, Event, EventKind};

use keys::roster::{self, AuditStamp};

use crate::{
    http::Api,
    schema::{
        AdmittedHost, ClusterAccessRecords, Expulsion, Guest, GuestState, Invitation,
        InvitationState,
    },
};

/// Returns a response for `/api/v2/admissions` that lists no invitations, guests or expulsions. If
/// this host does not have its cluster's keys, the field `exclusion` says why.
pub(super) fn exclusion_only_response(api: &Api) -> ClusterAccessRecords {
    let exclusion = match api.agent_command_channels() {
        Ok(member) => {
            let keys = member.keys.as_ref();
            keys.and_then(|keys| Some(keys.require_membership().err()?.to_string()))
        }
        Err(rejection) => Some(rejection.to_owned()),
    };
    ClusterAccessRecords {
        exclusion,
        ..ClusterAccessRecords::default()
    }
}

pub(super) fn list_admissions(api: &Api) -> ClusterAccessRecords {
    let Some(keys) = api
        .agent_command_channels()
        .ok()
        .and_then(|member| member.keys.as_ref())
    else {
        return exclusion_only_response(api);
    };
    let trust = keys.trust_state();
    let expulsions = trust.roster.expulsions.values().map(|expulsion| Expulsion {
        name: expulsion.host.clone(),
        fingerprints: expulsion
            .fingerprints
            .iter()
            .map(Fingerprint::to_string)
            .collect(),
        by: expulsion.made.host.clone(),
        at: expulsion.made.at,
    });
    let mut admissions = ClusterAccessRecords {
        invitations: trust
            .roster
            .invitations
            .values()
            .map(to_api_invitation)
            .collect(),
        expulsions: expulsions.collect(),
        guests: trust.roster.guests.iter().map(to_api_guest).collect(),
        ..exclusion_only_response(api)
    };
    admissions
        .invitations
        .sort_by_key(|invitation| invitation.at);
    admissions.expulsions.sort_by_key(|expulsion| expulsion.at);
    admissions.guests.sort_by_key(|guest| guest.at);
    admissions
}

pub(in crate::http) fn to_api_guest((fingerprint, guest): (&Fingerprint, &roster::Guest)) -> Guest {
    let state = match &guest.ended {
        Some(_) => GuestState::Expelled,
        None if guest.is_valid(SystemTime::now().into()) => GuestState::Valid,
        None => GuestState::Expired,
    };
    Guest {
        name: guest.name.clone(),
        fingerprint: fingerprint.to_string(),
        by: guest.made.host.clone(),
        at: guest.made.at,
        until: guest.access.until,
        only: guest.access.only.0.clone(),
        state,
        expelled_by: guest.ended.as_ref().map(|command| command.host.clone()),
        expelled_at: guest.ended.as_ref().map(|command| command.at),
    }
}

pub(in crate::http) fn to_api_invitation(invitation: &roster::Invitation) -> Invitation {
    let state = match invitation.state(SystemTime::now().into()) {
        roster::InvitationState::Open => InvitationState::Open,
        roster::InvitationState::UsedUp => InvitationState::Used,
        roster::InvitationState::Expired => InvitationState::Expired,
        roster::InvitationState::Cancelled => InvitationState::Cancelled,
    };
    let admitted = |act: &AuditStamp| AdmittedHost {
        name: act.host.clone(),
        fingerprint: act.fingerprint.to_string(),
        at: act.at,
    };
    Invitation {
        by: invitation.made.host.clone(),
        by_fingerprint: invitation.made.fingerprint.to_string(),
        at: invitation.made.at,
        until: invitation.until,
        state,
        uses: invitation.uses,
        admitted: invitation.admitted.iter().map(admitted).collect(),
    }
}

/// Returns the invitations, admissions and expulsions since `since` as history events.
pub(super) fn admission_history_events(
    admissions: &ClusterAccessRecords,
    since: Timestamp,
) -> Vec<Event> {
    let mut events = Vec::new();
    let mut add = |at, host: &str, action, by: &str, fingerprints: &[String]| {
        let incident = EventKind::Roster {
            action,
            by: by.to_owned(),
            fingerprints: fingerprints.to_vec(),
        };
        let (host, delay_us) = (host.to_owned(), None);
        events.push(Event {
            at,
            host,
            kind: incident,
            delay_us,
        });
    };
    for Invitation {
        by, at, admitted, ..
    } in &admissions.invitations
    {
        add(*at, by, AdmissionChange::Invited, by, &[]);
        for AdmittedHost {
            name,
            fingerprint,
            at,
        } in admitted
        {
            add(
                *at,
                name,
                AdmissionChange::Admitted,
                by,
                std::slice::from_ref(fingerprint),
            );
        }
    }
    for Expulsion {
        name,
        fingerprints,
        by,
        at,
    } in &admissions.expulsions
    {
        add(*at, name, AdmissionChange::Expelled, by, fingerprints);
    }
    for guest in &admissions.guests {
        let key = std::slice::from_ref(&guest.fingerprint);
        add(
            guest.at,
            &guest.name,
            AdmissionChange::GuestInvited,
            &guest.by,
            key,
        );
        if let Some((at, by)) = guest.expelled_at.zip(guest.expelled_by.as_ref()) {
            add(at, &guest.name, AdmissionChange::GuestExpelled, by, key);
        }
    }
    events.retain(|event| event.at >= since);
    events
}
