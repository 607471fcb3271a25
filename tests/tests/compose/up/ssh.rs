//! The user's own SSH configuration.

use super::*;

#[test]
fn ctrl_c_shows_the_rollback_with_a_control_master_and_a_remote_command() {
    on_hosts(|lab, checkout, [_], _| {
        let directory = lab.dir().display();
        checkout.run(&format!(
            "printf '%s\\n' 'Host *' 'RemoteCommand tmux new -A' 'ControlMaster auto' 'ControlPersist 60' \
             'ControlPath {directory}/master' >>{directory}/ssh-settings"
        ));
        write_web(checkout, "expose: ['80']", "");
        checkout.run(UP);
        write_web(checkout, "expose: ['80'], environment: [VERSION=2]", "");
        let output = checkout.run(
            "setsid env --default-signal=INT sidecar up --watch 5m >../log 2>&1 &
            until grep -qs 'wait until healthy' ../log; do kill -0 $!; sleep 0.1; done
            kill -INT -$!; wait $! || echo exit code $? >>../log; sed -n '/^interrupted/,$p' ../log",
        );
        assert_says(&output, &["stop shop-web-2", "exit code 130"]);
        assert_eq!(in_web(checkout, "echo version $VERSION"), "version");
        checkout.run("ssh -O exit one");
    });
}
