//! The check of the labels that switch something on for a local service. Pure.

use discovery::{
    docker::project::{DIRECT, INGRESS},
    parse_switch,
};
use problem::{Error, Problem};

use crate::plan::Plan;

/// Fails if such a label has an invalid value, or cannot have its effect.
pub(crate) fn check_labels(plan: &Plan<'_>) -> Result<(), Error> {
    for name in &plan.local {
        for label in [INGRESS, DIRECT] {
            if let Some(cause) = obstacle_to_label(plan, name, label) {
                let what =
                    format!("the label {label} of {name} cannot work, so nothing was changed");
                let problem = Problem::failed("compose", what).because(cause);
                return Err(Error::from(problem.fix("change that, or remove the label")));
            }
        }
    }
    Ok(())
}

fn obstacle_to_label(plan: &Plan<'_>, name: &str, label: &str) -> Option<String> {
    // An unset variable leaves it empty.
    let value = plan.project.services[name].label(label);
    let value = value.filter(|value| !value.is_empty())?;
    match parse_switch(value) {
        None => Some(format!("its value is {value:?}, expected true or false")),
        Some(true) if label == INGRESS && plan.publishes_for_cluster(name) => {
            plan.obstacle_to_ingress(name)
        }
        Some(_) => None,
    }
}
