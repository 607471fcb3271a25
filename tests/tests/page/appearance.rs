//! Appearance: colours, small windows, and malicious texts.

use serde_json::json;

use super::WebUiFixture;
use crate::fixtures::cluster::service;

/// Mean of the channels of the page's background, from 0 to 255.
const BRIGHTNESS: &str = "getComputedStyle(document.body).backgroundColor.match(/\\d+/g).reduce((sum, channel) => sum + channel / 3, 0)";

/// Texts of the page with too little contrast to their background, by WCAG level AA.
const TOO_FAINT: &str = "
    const linear = channel => channel <= 0.04045 ? channel / 12.92 : ((channel + 0.055) / 1.055) ** 2.4;
    const light = colour => {
        const [r, g, b] = colour.match(/[\\d.]+/g).map(channel => linear(channel / 255));
        return 0.2126 * r + 0.7152 * g + 0.0722 * b;
    };
    const behind = element => {
        for (let at = element; at; at = at.parentElement) {
            const colour = getComputedStyle(at).backgroundColor;
            if (!/, 0\\)$/.test(colour)) return colour;
        }
        return 'rgb(255, 255, 255)';
    };
    const faint = new Set();
    for (const element of document.querySelectorAll('body *')) {
        if (![...element.childNodes].some(node => node.nodeType === 3 && node.data.trim()) || !element.checkVisibility({ contentVisibilityAuto: true })) continue;
        const [a, b] = [light(getComputedStyle(element).color), light(behind(element))].sort((a, b) => b - a);
        if ((a + 0.05) / (b + 0.05) < 4.5) faint.add(`${element.tagName} ${element.className} ${element.textContent.slice(0, 30)}`);
    }
    return [...faint];
";

pub(super) fn theme_follows_system_until_chosen(fixture: &WebUiFixture) {
    let browser = &fixture.browser;
    let brightness = || fixture.eval(BRIGHTNESS).as_f64().expect("a number");
    fixture.open_cluster("");
    assert!(brightness() > 200.0);
    browser.set_colour_scheme("dark");
    assert!(brightness() < 60.0);
    // Auto, light, dark, auto.
    browser.click("#theme");
    assert!(brightness() > 200.0);
    browser.reload();
    assert!(brightness() > 200.0, "the choice is stored");
    browser.click("#theme");
    browser.set_colour_scheme("light");
    assert!(brightness() < 60.0);
    browser.click("#theme");
    assert!(brightness() > 200.0, "the system decides again");
}

pub(super) fn sections_are_readable(fixture: &WebUiFixture) {
    for section in [
        "#overview",
        "#services?open=shared&open=only-alpha",
        "#hosts",
        "#routes?open=9600",
        "#changes",
        "#map",
    ] {
        assert_readable(fixture, || fixture.open_cluster(section));
    }
}

/// Checks the width and the contrast of the page that `open` shows: on a phone, and in both colour schemes.
pub(super) fn assert_readable(fixture: &WebUiFixture, open: impl Fn()) {
    for (width, scheme) in [(360, "light"), (1280, "light"), (1280, "dark")] {
        fixture.browser.resize(width, 740);
        fixture.browser.set_colour_scheme(scheme);
        open();
        fixture.assert_fits_window();
        let faint = fixture.browser.run(TOO_FAINT, &[]);
        assert_eq!(
            faint,
            json!([]),
            "{scheme} {}",
            fixture.eval("location.hash")
        );
    }
}

#[test]
fn cluster_texts_are_never_markup() {
    let image = "<img src=x onerror=\"window.harmed=1\">";
    let quotes = "\"'><script>window.harmed=1</script>";
    let names = [image, quotes, &"n".repeat(300), "__proto__"];
    let hosts = ["javascript:window.harmed=1", image, quotes, "constructor"];
    let fixture = WebUiFixture::single(&Vec::from_iter(names.iter().zip(hosts).map(
        |(name, host)| {
            let mut entry = service(name, 9600);
            entry["Service"]["Image"] = json!(format!("{image}:{quotes}"));
            entry["Service"]["Hostname"] = json!(host);
            entry["Service"]["ProxyMode"] = json!("tcp");
            entry["Service"]["Ports"][0]["IP"] = json!("10.88.0.1");
            entry
        },
    )));
    fixture.browser.resize(360, 740);
    fixture.open("#services");
    let mut sorted = names;
    sorted.sort_unstable();
    fixture.until_eq(
        "all('#services .opener').map(name => name.textContent).sort()",
        sorted,
    );
    for opener in 0..names.len() {
        fixture.eval(&format!("all('#services .opener')[{opener}].click()"));
    }
    fixture.until("all('#services .instances .id').length === 4");
    fixture.eval("one('#services .instances .id').click()");
    fixture.until("one('.detail dl') !== null");
    // A filter from a link is untrusted text, too.
    let filter = "#services?q=%3Cimg%20src%3Dx%20onerror%3Dwindow.harmed%3D1%3E";
    for section in [
        "#overview",
        "#hosts",
        "#routes?open=9600",
        "#changes",
        "#services",
        filter,
    ] {
        fixture.eval(&format!("location.hash = '{section}'"));
        let id = section.split('?').next().unwrap_or(section);
        fixture.until(&format!("visibleText('{id}').length > 20"));
        let injected = "[window.harmed ?? null, all('img, body script, iframe').length,
            all('a').filter(link => !['http:', 'https:'].includes(link.protocol)).length]";
        assert_eq!(fixture.eval(injected), json!([null, 0, 0]), "{section}");
        fixture.assert_fits_window();
    }
    fixture.until("one('#filter').value.startsWith('<img')");
    assert_eq!(fixture.eval("window.harmed ?? null"), json!(null));
    fixture.assert_no_errors();
}
