//! `meshctl dashboard` of a mock daemon, open in a browser.

use std::ops::Deref;
use std::process::Command;

use serde_json::{Value, json};

use super::mock_daemon::MockDaemon;
use crate::clients::browser::{Browser, Server};

pub(super) const PHONE: u32 = 390;
pub(super) const DESKTOP: u32 = 1280;

pub(super) struct Page {
    browser: Browser,
    pub(super) dashboard: Server,
}

impl Deref for Page {
    type Target = Browser;

    fn deref(&self) -> &Browser {
        &self.browser
    }
}

impl Page {
    pub(super) fn open(daemon: &MockDaemon) -> Self {
        let mut meshctl = Command::new(harness::program("meshctl").unwrap());
        Self::of(meshctl.args(["--host", &format!("unix://{}", daemon.socket().display())]))
    }

    /// `meshctl` has the options that lead to the daemon. Returns once the page shows a picture.
    pub(super) fn of(meshctl: &mut Command) -> Self {
        let (dashboard, address) = Server::start(meshctl.args(["dashboard", "--port", "0"]), "http://");
        let page = Self { browser: Browser::start(), dashboard };
        page.resize(DESKTOP);
        page.send("url", &json!({"url": format!("http://{address}")}));
        page.until_text("#summary", "2 nodes");
        page
    }

    pub(super) fn resize(&self, width: u32) {
        let screen = json!({"width": width, "height": 740, "deviceScaleFactor": 1, "mobile": width == PHONE});
        self.send("goog/cdp/execute", &json!({"cmd": "Emulation.setDeviceMetricsOverride", "params": screen}));
    }

    pub(super) fn click(&self, selector: &str) {
        let click = "dispatchEvent(new MouseEvent('click', {bubbles: true}))";
        self.eval(&format!("document.querySelector({}).{click}", json!(selector)));
    }

    pub(super) fn filter(&self, text: &str) {
        let input = format!("Object.assign(document.getElementById('filter'), {{value: {}}})", json!(text));
        self.eval(&format!("{input}.dispatchEvent(new Event('input'))"));
    }

    /// The text of each element that a selector finds and that is displayed.
    pub(super) fn texts(&self, selector: &str) -> Vec<String> {
        serde_json::from_value(self.eval(&texts(selector))).unwrap()
    }

    /// Waits until [`Page::texts`] gives these.
    #[track_caller]
    pub(super) fn until_texts(&self, selector: &str, expected: &[&str]) {
        self.until(&format!("JSON.stringify({}) === {}", texts(selector), json!(json!(expected).to_string())));
    }

    /// Waits until an element is wholly on the screen, with nothing above it.
    #[track_caller]
    pub(super) fn until_in_view(&self, selector: &str) {
        let check = "(it) => { const box = it.getBoundingClientRect(), screen = document.documentElement;
            return box.width > 0 && box.top >= 0 && box.left >= 0 && box.right <= screen.clientWidth && box.bottom <= screen.clientHeight
                && it.contains(document.elementFromPoint(box.x + box.width / 2, box.y + box.height / 2)); }";
        self.until(&format!("({check})(document.querySelector({}))", json!(selector)));
    }

    pub(super) fn overflow(&self) -> Value {
        self.eval(&format!("document.documentElement.scrollWidth - {PHONE}"))
    }
}

fn texts(selector: &str) -> String {
    format!(
        "[...document.querySelectorAll({})].filter(it => it.checkVisibility()).map(it => it.textContent)",
        json!(selector)
    )
}
