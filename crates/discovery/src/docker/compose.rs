//! Labels that Compose gives its containers, and their meaning for services. Pure.

use super::types::Container;

/// `True` for containers of `docker compose run`, `False` for those of `up`.
const ONE_OFF: &str = "com.docker.compose.oneoff";

/// Whether it runs a single command. It has all labels of its service, but is not meant to serve.
pub(super) fn is_one_off(container: &Container) -> bool {
    let value = container.label(ONE_OFF);
    value.is_some_and(|value| value.eq_ignore_ascii_case("true"))
}
