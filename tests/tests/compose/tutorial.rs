//! The commands of `docs/start/tutorial.md`, typed from the page and compared with the output that it shows.

use blackbox::{Page, Reader, require};

use super::{example::engines, *};

const WEB_02: usize = 1;

/// The last block, which removes the package, is no `console` block: `package::` tests that. The undoing runs only on the host
/// that is left.
#[test]
fn commands_print_what_the_tutorial_shows() {
    for program in ["curl", "psql"] {
        require(program);
    }
    let lab = Lab::in_subnet([10, 0, 0], &["web-01", "web-02", "laptop"]);
    let mut engines: [Engine; 2] = engines(&lab);
    let mut reader = Reader::new(&lab);
    // As after the installation of the package, each agent is alone and has no key.
    let agents = [0, WEB_02].map(|host| {
        reader.has_engine(host, &engines[host]);
        reader.has_shop(host);
        let agent = engines[host].agent(&lab, host).without("SIDECAR_SEEDS");
        agent.without("SIDECAR_CLUSTER_NAME").start()
    });
    agents.iter().for_each(wait_ready);

    let page = Page::read("docs/start/tutorial.md");
    let after_loss = page.part("## 6. Lose a host")[0].line;
    let mut blocks = page.blocks();
    blocks.retain(|block| block.language == "console");
    let mut differences = Vec::new();
    for block in &blocks {
        if block.line == after_loss {
            lab.cut_power(WEB_02);
            engines[WEB_02].kill();
        }
        differences.extend(reader.compares_block(&page, block));
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    assert_eq!(engines[0].containers(true), [""; 0]);
}
