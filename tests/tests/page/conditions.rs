//! The page shows the agent's verdict: the conditions and causes of services, and the problems.

use serde_json::json;

use super::{WebUiFixture, appearance::assert_readable};

/// Reconnects the page to a scripted cluster with the rows of the table. Only the condition tells the kinds apart.
const SCRIPTED: &str = r#"
    const [rows] = arguments, send = window.fetch;
    const instances = rows.flatMap(([name, , statuses]) => statuses.split(',').map(status => ({
        name, id: name + status, hostname: status === 'Down' ? 'lost' : 'kept', image: 'x:1', version: '1', mode: 'tcp',
        status: ['Down', 'Gone'].includes(status) ? 'Tombstone' : status,
    })));
    const down_instances = instances.filter(it => it.hostname === 'lost').map(it => it.id);
    const documents = {
        instances: { instances }, hosts: { hosts: [{ name: 'lost', state: 'dead', down_instances }] },
        services: { services: rows.map(([name, , , condition]) => ({ name, condition, causes: [{ code: 'later', text: 'a cause' }] })) },
    };
    const hello = new TextEncoder().encode('event: hello\ndata: {"epoch":"table"}\n\n');
    window.fetch = async (path, options) => {
        const name = path.slice('/api/v2/'.length);
        if (name.startsWith('events')) return new Response(new ReadableStream({ start: stream => stream.enqueue(hello) }));
        if (name.startsWith('instances/')) return Response.json({ failure: 'exited' });
        return documents[name] ? Response.json(documents[name]) : send(path, options);
    };
    dispatchEvent(new PageTransitionEvent('pageshow', { persisted: true }));
"#;

pub(super) fn services_are_down_as_the_table_says(fixture: &WebUiFixture) {
    let table = include_str!("../../../crates/app/api/tests/vectors/conditions.txt");
    let lines = table.lines().filter(|line| !line.starts_with('#'));
    let rows = Vec::from_iter(lines.map(|line| Vec::from_iter(line.split_whitespace())));
    let having = |condition| {
        let rows = rows.iter().filter(|row| row[3] == condition);
        let mut names = Vec::from_iter(rows.map(|row| row[0]));
        names.sort_unstable();
        names
    };
    fixture.open_cluster("#overview");
    fixture.browser.run(SCRIPTED, &[json!(rows)]);
    let [up, degraded, down] = ["up", "degraded", "down"].map(|word| having(word).len());
    fixture.until_eq(
        "all('[aria-label=Services] .count').map(count => count.textContent).join()",
        format!("{up} healthy,{degraded} degraded,{down} down"),
    );
    fixture.until_eq(
        "all('.attention li').filter(line => /service is down: a cause/.test(line.textContent)).map(line => line.children[1].textContent)",
        having("down"),
    );
    fixture.eval("location.hash = '#services'");
    fixture.until_eq(
        "all('#services .failing').map(row => row.dataset.key)",
        having("down"),
    );
}

/// Replaces the conditions of two services, and this host's problems. All instances stay alive.
const VERDICT: &str = r#"
    const send = window.fetch;
    const verdicts = {
        'only-alpha': { condition: 'down', causes: [{ code: 'of-a-later-version', text: 'another service has its port' }] },
        'only-beta': { condition: 'degraded', causes: [{ code: 'another', text: 'it responds late' }] },
    };
    const problem = { part: 'proxy', severity: 'failed', what: 'the companion is gone', remedy: 'start it', command: 'docker start haproxy' };
    const edits = {
        services: ({ services }) => services.forEach(service => Object.assign(service, window.isWell ? {} : verdicts[service.name])),
        local: document => document.problems = [problem],
    };
    window.fetch = async (path, options) => {
        const response = await send(path, options), edit = edits[path.slice('/api/v2/'.length)];
        if (!edit) return response;
        const document = await response.json();
        edit(document);
        return Response.json(document);
    };
"#;

pub(super) fn page_shows_the_verdict_whatever_the_instances_are(fixture: &WebUiFixture) {
    // The page of the previous scenario still has its script.
    fixture.browser.reload();
    fixture.open_cluster("#overview");
    fixture.browser.run(VERDICT, &[]);
    fixture.until_eq(
        "attention().map(line => line.trim().replace(/\\s+/g, ' '))",
        [
            "alpha the companion is gone → start it docker start haproxy",
            "only-alpha service is down: another service has its port",
            "only-beta service is degraded: it responds late",
        ],
    );
    fixture.until_eq("text('.verdict')", "1 service down");

    // A phone shows the problems without scrolling.
    fixture.browser.resize(360, 740);
    fixture.assert_fits_window();
    let is_first = "one('[aria-label=\"Needs attention\"]').getBoundingClientRect().bottom
        <= Math.min(innerHeight, ...all('.cards .card').map(card => card.getBoundingClientRect().top))";
    assert_eq!(fixture.eval(is_first), true);

    fixture.eval("location.hash = '#services'");
    let rows = "all('#services .fold').map(row => [row.dataset.key, row.querySelector('.health b')?.className,
        row.querySelector('.health b')?.textContent, row.querySelector('.cause')?.innerText].join('|'))";
    fixture.until_eq(
        rows,
        [
            "only-alpha|unhealthy|1/1|The service is down: another service has its port",
            "only-beta|suspect|1/1|The service is degraded: it responds late",
            "only-gamma|alive|1/1|",
            "shared|alive|3/3|",
        ],
    );
    assert_readable(fixture, || {});

    // A problem of this host alone is a failure, too.
    fixture.eval("(window.isWell = true, location.hash = '#overview')");
    fixture.until_eq("text('.verdict .unhealthy')", "1 problem");
}
