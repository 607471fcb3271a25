//! Parses the signals in container events and inspections. The numbers are Linux's, because the
//! Docker daemon runs on Linux. No I/O.

const SIGINT: u8 = 2;
const SIGQUIT: u8 = 3;
const SIGABRT: u8 = 6;
pub const SIGKILL: u8 = 9;
const SIGTERM: u8 = 15;
/// The first real-time signal that libc leaves to applications.
const SIGRTMIN: u8 = 34;
const SIGRTMAX: u8 = 64;

const SIGNAL_NUMBERS: &[(&str, u8)] = &[
    ("HUP", 1),
    ("INT", SIGINT),
    ("QUIT", SIGQUIT),
    ("ABRT", SIGABRT),
    ("KILL", SIGKILL),
    ("USR1", 10),
    ("USR2", 12),
    ("PIPE", 13),
    ("ALRM", 14),
    ("TERM", SIGTERM),
    ("CHLD", 17),
    ("CONT", 18),
    ("STOP", 19),
    ("WINCH", 28),
    ("PWR", 30),
];

/// Parses a signal as Docker, Podman and images write it: `15`, `TERM`, `SIGTERM`, `SIGRTMIN+3`.
pub(crate) fn parse_signal(text: &str) -> Option<u8> {
    let text = text.trim().to_ascii_uppercase();
    if let Ok(number) = text.parse::<u8>() {
        return (1..=SIGRTMAX).contains(&number).then_some(number);
    }
    let name = text.strip_prefix("SIG").unwrap_or(&text);
    if let Some((_, number)) = SIGNAL_NUMBERS.iter().find(|(signal, _)| *signal == name) {
        return Some(*number);
    }
    let number = |text: &str, default| match text {
        "" => Some(default),
        text => text.get(1..)?.parse::<u8>().ok(),
    };
    let real_time = match (name.strip_prefix("RTMIN"), name.strip_prefix("RTMAX")) {
        (Some(plus), _) => SIGRTMIN.checked_add(number(plus, 0)?)?,
        (_, Some(minus)) => SIGRTMAX.checked_sub(number(minus, 0)?)?,
        _ => return None,
    };
    (SIGRTMIN..=SIGRTMAX)
        .contains(&real_time)
        .then_some(real_time)
}

/// Whether a signal is commonly used to stop a process. Other signals, such as `WINCH` or
/// `RTMIN+3`, only stop a container that is configured with them as its stop signal.
pub fn is_stop_signal(signal: u8) -> bool {
    matches!(signal, SIGINT | SIGQUIT | SIGABRT | SIGKILL | SIGTERM)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_signals_by_number_and_name() {
        for (signal, number) in [
            ("15", Some(15)),
            ("SIGTERM", Some(15)),
            ("term", Some(15)),
            ("SIGWINCH", Some(28)),
            ("SIGRTMIN+3", Some(37)),
            ("RTMIN", Some(34)),
            ("RTMAX-1", Some(63)),
            ("RTMAX", Some(64)),
            ("", None),
            ("0", None),
            ("65", None),
            ("SIG", None),
            ("RTMIN+99", None),
            ("RTMAX-99", None),
            ("RTMIN+é", None),
            ("nonsense", None),
        ] {
            assert_eq!(parse_signal(signal), number, "{signal}");
        }
    }

    #[test]
    fn reload_and_log_signals_are_no_stop_signals() {
        for signal in ["HUP", "USR1", "USR2", "WINCH", "CONT", "STOP", "RTMIN+3"] {
            assert!(!is_stop_signal(parse_signal(signal).unwrap()), "{signal}");
        }
        for signal in ["TERM", "INT", "QUIT", "KILL"] {
            assert!(is_stop_signal(parse_signal(signal).unwrap()), "{signal}");
        }
    }
}
