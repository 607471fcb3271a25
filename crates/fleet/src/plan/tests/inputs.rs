use super::*;
use crate::{
    messages::{Access, HostFiles, Input},
    plan::inputs,
};

/// `web` runs on the first host, which has files for it, and comes to the second.
fn outcome(stays: bool, move_data: bool, change: fn(&mut Input, &mut Input)) -> &'static str {
    let mount = DataMount {
        service: "web".into(),
        ..DataMount::default()
    };
    let mut new = Input {
        mount,
        host_files: HostFiles::None,
        ..Input::default()
    };
    let mut old = Input {
        is_in_use: true,
        host_files: HostFiles::Some(Some(1)),
        ..new.clone()
    };
    change(&mut old, &mut new);
    let mut hosts = hosts();
    for (host, (input, is_local)) in hosts.iter_mut().zip([(old, stays), (new, true)]) {
        host.report.inputs.push(input);
        host.report.services.push(Service {
            name: "web".into(),
            is_local,
            ..Service::default()
        });
    }
    let (mut moves, mut failed) = (Vec::new(), Vec::new());
    let copies = inputs::plan(&hosts, &with_move_data(move_data), &mut moves, &mut failed);
    match (&copies[..], &moves[..], &failed[..]) {
        ([], [], []) => "nothing",
        ([_], [], []) => "copy",
        ([], [_], []) => "move",
        ([], [], [check]) if check.is_warning() => "warning",
        ([], [], [_]) => "refusal",
        other => panic!("{other:?}"),
    }
}

#[test]
fn new_host_is_refused_until_it_gets_the_files() {
    assert_eq!(outcome(true, false, |_, _| {}), "refusal");
    assert_eq!(outcome(false, true, |_, _| {}), "copy");
    assert_eq!(
        outcome(false, true, |old, _| old.access = Access::Config),
        "move"
    );
    assert_eq!(
        outcome(true, true, |old, _| old.access = Access::Config),
        "copy"
    );
}

#[test]
fn host_that_may_work_as_it_is_gets_at_most_a_warning() {
    let outcome = |change| outcome(true, false, change);
    assert_eq!(outcome(|_, new| new.is_in_use = true), "warning");
    assert_eq!(outcome(|_, new| new.is_sent = true), "warning");
    assert_eq!(
        outcome(|_, new| new.host_files = HostFiles::Some(Some(2))),
        "warning"
    );
    assert_eq!(
        outcome(|old, new| new.host_files = old.host_files),
        "nothing"
    );
    assert_eq!(
        outcome(|old, _| old.host_files = HostFiles::None),
        "nothing"
    );
    assert_eq!(
        outcome(|_, new| new.host_files = HostFiles::Unknown),
        "nothing"
    );
}
