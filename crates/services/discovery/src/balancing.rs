//! The load-balancing settings `Sticky`, `SidecarBackup` and `OnUnhealthy`, which every discovery
//! source supports. Pure.

use catalog::{InstanceRecord, Port, ProxyMode, StickyMode, Tags};

use crate::{Diagnostic, parse_bool};

pub(crate) const STICKY_LABEL: &str = "Sticky";
pub(crate) const BACKUP_LABEL: &str = "SidecarBackup";
/// The name that [`BACKUP_LABEL`] had in version 0.4.0. Data backup tools use a label of this name
/// too. So it only counts if its value is true and [`BACKUP_LABEL`] is not set.
pub(crate) const LEGACY_BACKUP_LABEL: &str = "Backup";
pub(crate) const ON_UNHEALTHY_LABEL: &str = "OnUnhealthy";
pub(crate) const BALANCING_LABELS: [&str; 4] = [
    STICKY_LABEL,
    BACKUP_LABEL,
    LEGACY_BACKUP_LABEL,
    ON_UNHEALTHY_LABEL,
];
/// Maximum length of a value in messages, in characters.
const SHOWN_VALUE_CHARS_MAX: usize = 80;

/// Applies the load-balancing settings to an instance record, and returns a diagnostic for each
/// invalid one. `value` looks up a setting by name.
///
/// A record that offers no port is left unchanged.
pub(crate) fn apply_balancing<'a>(
    record: &mut InstanceRecord,
    value: impl Fn(&str) -> Option<&'a str>,
) -> Vec<Diagnostic> {
    let mut diagnostics = Vec::new();
    if !record.port_list().iter().any(Port::is_routable) {
        return diagnostics;
    }
    let value = |name: &str| value(name).unwrap_or_default().trim();
    for name in [STICKY_LABEL, BACKUP_LABEL, ON_UNHEALTHY_LABEL] {
        let value = match value(name) {
            "" if name == BACKUP_LABEL && parse_bool(value(LEGACY_BACKUP_LABEL)) == Some(true) => {
                "true"
            }
            value => value,
        };
        if let Err((expected, likely)) = set_load_balancing_tag(&mut record.tags, name, value) {
            let value = String::from_iter(value.chars().take(SHOWN_VALUE_CHARS_MAX));
            let diagnostic = Diagnostic::new(format!("{name}={value:?} is not one of {expected}"));
            diagnostics.push(match likely {
                Some(likely) => diagnostic.set_label(name, likely),
                None => diagnostic.with_label_removal_fix(name),
            });
        }
    }
    if let Some(sticky) = record.tags.sticky_mode().filter(StickyMode::needs_http)
        && record.parsed_proxy_mode() == Some(ProxyMode::Tcp)
    {
        let text =
            format!("{STICKY_LABEL}={sticky} has no effect in mode tcp, and needs ProxyMode=http");
        diagnostics.push(Diagnostic::new(text).set_label("ProxyMode", "http"));
    }
    diagnostics
}

/// Applies one load-balancing setting. If `value` is invalid, the error holds a list of the valid
/// values, and the value that the user probably meant.
fn set_load_balancing_tag(
    tags: &mut Tags,
    name: &str,
    value: &str,
) -> Result<(), (&'static str, Option<&'static str>)> {
    let is = |word: &str| value.eq_ignore_ascii_case(word);
    match name {
        _ if value.is_empty() || parse_bool(value) == Some(false) => {}
        STICKY_LABEL => tags.set_sticky_mode(
            &StickyMode::parse(value)
                .ok_or(("cookie, cookie:NAME, header:NAME, client", Some("cookie")))?,
        ),
        BACKUP_LABEL if parse_bool(value) == Some(true) => tags.mark_as_backup_instance(),
        BACKUP_LABEL => return Err(("true, false", None)),
        _ if is("close") => tags.set_closes_on_failure(),
        _ if is("keep") => {}
        _ => return Err(("close, keep", Some("close"))),
    }
    Ok(())
}
