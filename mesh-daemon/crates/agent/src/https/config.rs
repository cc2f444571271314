//! Renders Caddy's configuration as JSON, in which a user's text can be nothing but a value.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use mesh_datapath::sleep::WAKE_TIMEOUT;
use mesh_model::https::{CHALLENGE_PATH, HTTP_PORT, HTTPS_PORT, PROXY_DIRECTORY, Site, THUMBPRINT_VARIABLE};
use mesh_model::short_hash;
use serde_json::{Value, json};

use super::access_log;
use super::plan::{Plan, PlannedService};

/// The routes that Caddy makes of each snippet, or why it refuses that.
pub(super) type Snippets = BTreeMap<String, Result<Vec<Value>, String>>;

/// For so long after a change, the former configuration answers on its connections and asks their clients to close them.
const HANDOVER_DELAY: &str = "1s";
/// Shorter than the two seconds of gunicorn, the least patient of the common servers. So the proxy closes an idle connection first, and
/// never sends a request into one that the task is closing.
const IDLE_TIMEOUT: &str = "1500ms";
/// A task that has not accepted by then has lost its host, and another gets the request.
const DIAL_TIMEOUT: &str = "1s";
const RETRY_INTERVAL: &str = "100ms";
const MAX_IDLE_CONNECTIONS: u32 = 256;
/// A WebSocket outlasts the configuration that has accepted it.
const STREAM_CLOSE_DELAY: &str = "3650d";
const LOG_FILE_MEBIBYTES: u32 = 8;
/// The ports of the listeners that tell one configuration from the next.
const MARK_PORTS: [u16; 2] = [8080, 8443];
/// Caddy sets `X-Forwarded-For` itself. A client could forge these, and CGI reads an underscore as a hyphen.
const FORGEABLE_HEADERS: [&str; 6] =
    ["Forwarded", "X-Forwarded-Port", "X_Forwarded_For", "X_Forwarded_Host", "X_Forwarded_Proto", "X_Real_Ip"];

pub(super) fn render(plan: &Plan, snippets: &Snippets) -> Value {
    let mut sites = Vec::from_iter(plan.services.values().flat_map(|it| it.sites.iter().map(move |site| (site, it))));
    sites.sort_by_key(|(site, _)| (site.host.is_wildcard(), &site.host, Reverse(site.prefix.len())));
    let hosts = BTreeSet::from_iter(sites.iter().map(|(site, _)| &site.host));
    let redirect = json!({
        "match": [{"host": hosts}],
        "handle": [{
            "handler": "static_response",
            "status_code": 308,
            "headers": {"Location": ["https://{http.request.host}{http.request.uri}"]},
        }],
    });
    let plain = [challenge()].into_iter().chain((!hosts.is_empty()).then_some(redirect));
    let secure = sites.iter().map(|(site, service)| route(site, service, snippets));
    let pairs = plan
        .certificates
        .values()
        .map(|it| json!({"certificate": it.chain, "key": String::from_utf8_lossy(&it.key.0)}));
    let mut config = json!({
        "admin": {"config": {"persist": false}},
        "logging": logging(),
        "apps": {
            "tls": {
                "certificates": {"load_pem": Vec::from_iter(pairs)},
                // A responder that hangs would hold up every change of every site.
                "disable_ocsp_stapling": true,
            },
            "http": {
                "shutdown_delay": HANDOVER_DELAY,
                "servers": {"plain": server(HTTP_PORT, plain), "secure": server(HTTPS_PORT, secure)},
            },
        },
    });
    let secure = &mut config["apps"]["http"]["servers"]["secure"];
    (secure["tls_connection_policies"], secure["logs"]) = (json!([{}]), json!({}));
    mark(&mut config);
    config
}

/// Caddy waits for [`HANDOVER_DELAY`] only if a listener goes. So each server also listens at a loopback address that follows from the rest.
fn mark(config: &mut Value) {
    let [a, b, c, ..] = short_hash::of(config.to_string().as_bytes()).to_le_bytes();
    // The last address of the loopback network is for broadcasts.
    let address = Ipv4Addr::new(127, a, b, c.min(254));
    for (name, port) in ["plain", "secure"].into_iter().zip(MARK_PORTS) {
        let listeners = config["apps"]["http"]["servers"][name]["listen"].as_array_mut();
        listeners.into_iter().for_each(|listeners| listeners.push(format!("{address}:{port}").into()));
    }
}

fn server(port: u16, routes: impl Iterator<Item = Value>) -> Value {
    let farewell = json!({
        "match": [{"vars": {"{http.shutting_down}": ["true"]}, "header": {"Upgrade": null}}],
        "handle": [{"handler": "headers", "response": {"set": {"Connection": ["close"]}}}],
    });
    let unknown = json!({"handle": [answer(404, "no site has this name and path\n")]});
    json!({
        "listen": [format!(":{port}")],
        // HTTP/3 would need the port 443/udp.
        "protocols": if port == HTTPS_PORT { &["h1", "h2"][..] } else { &["h1"] },
        "automatic_https": {"disable": true},
        "routes": Vec::from_iter([farewell].into_iter().chain(routes).chain([unknown])),
    })
}

fn challenge() -> Value {
    let pattern = format!("^{}([A-Za-z0-9_-]+)$", CHALLENGE_PATH.replace('.', r"\."));
    json!({
        "match": [{"path_regexp": {"name": "token", "pattern": pattern}}],
        "handle": [answer(200, &format!("{{http.regexp.token.1}}.{{env.{THUMBPRINT_VARIABLE}}}"))],
    })
}

fn answer(status: u16, text: &str) -> Value {
    json!({"handler": "static_response", "status_code": status, "body": text})
}

fn route(site: &Site, service: &PlannedService, snippets: &Snippets) -> Value {
    let mut matcher = json!({"host": [site.host]});
    if !site.prefix.is_empty() {
        matcher["path"] = json!([site.prefix, format!("{}/*", site.prefix)]);
    }
    let handlers = match service.snippet.as_ref().map(|text| snippets.get(text)) {
        None => upstream(service, site.port),
        Some(Some(Ok(routes))) => {
            [vec![json!({"handler": "subroute", "routes": routes})], upstream(service, site.port)].concat()
        }
        // The snippet may be what asks for a password.
        Some(Some(Err(_)) | None) => vec![answer(503, "this site has a faulty configuration\n")],
    };
    json!({"match": [matcher], "handle": handlers, "terminal": true})
}

fn upstream(service: &PlannedService, port: u16) -> Vec<Value> {
    let patience = format!("{}s", WAKE_TIMEOUT.as_secs());
    let retries = json!({
        "selection_policy": {"policy": "least_conn"},
        "try_duration": patience,
        "try_interval": RETRY_INTERVAL,
        // This matches no request. One that a task has read is never repeated: it may be what has crashed the task.
        "retry_match": [{"not": [{}]}],
    });
    // A connection through the VIP would stay with its task when that is to stop.
    let waiting = json!({"protocol": "http", "dial_timeout": patience, "keep_alive": {"enabled": false}});
    let pooled = json!({
        "protocol": "http",
        "dial_timeout": DIAL_TIMEOUT,
        "keep_alive": {"idle_timeout": IDLE_TIMEOUT, "max_idle_conns_per_host": MAX_IDLE_CONNECTIONS},
    });
    let handler = match (&service.tasks[..], service.vip) {
        ([], None) => return vec![answer(503, "this site has no task\n")],
        ([], Some(vip)) => proxy(&[vip], port, &waiting, &retries),
        (tasks, None) => proxy(tasks, port, &pooled, &retries),
        (tasks, Some(vip)) => {
            with_fallback(&proxy(tasks, port, &pooled, &retries), &proxy(&[vip], port, &waiting, &Value::Null))
        }
    };
    let logged = |(key, value)| json!({"handler": "log_append", "key": key, "value": value});
    access_log::FIELDS.into_iter().map(logged).chain([handler]).collect()
}

fn proxy(addresses: &[IpAddr], port: u16, transport: &Value, load_balancing: &Value) -> Value {
    let dial = |address: &IpAddr| json!({"dial": SocketAddr::new(*address, port)});
    json!({
        "handler": "reverse_proxy",
        "upstreams": Vec::from_iter(addresses.iter().map(dial)),
        "transport": transport,
        "load_balancing": load_balancing,
        "headers": {"request": {"delete": FORGEABLE_HEADERS, "set": {"X-Real-Ip": ["{http.request.remote.host}"]}}},
        "stream_close_delay": STREAM_CLOSE_DELAY,
    })
}

/// A load ends the retries of the former configuration, but none of its dials. So a request that has reached no task goes on to `fallback`.
fn with_fallback(first: &Value, fallback: &Value) -> Value {
    let is_unsent = json!({"vars_regexp": {"{http.error.message}": {"pattern": "^dial tcp "}}});
    let fail = json!({"handler": "error", "status_code": "{http.error.status_code}", "error": "{http.error.message}"});
    json!({
        "handler": "subroute",
        "routes": [{"handle": [first]}],
        "errors": {"routes": [{"match": [is_unsent], "handle": [fallback]}, {"handle": [fail]}]},
    })
}

/// The access log has only what is counted, and so nothing of the clients. Errors go to the service's log.
fn logging() -> Value {
    let unused = ["request", "resp_headers", "bytes_read", "user_id", "duration", "size"];
    let deleted = serde_json::Map::from_iter(unused.map(|field| (field.to_owned(), json!({"filter": "delete"}))));
    json!({"logs": {
        "default": {"level": "ERROR", "exclude": ["http.log.access"]},
        "access": {
            "include": ["http.log.access"],
            "writer": {
                "output": "file",
                "filename": format!("{PROXY_DIRECTORY}/{}", access_log::FILE),
                "roll_size_mb": LOG_FILE_MEBIBYTES,
                "roll_keep": 1,
                "roll_gzip": false,
            },
            "encoder": {
                "format": "filter",
                "fields": deleted,
                "wrap": {"format": "json", "level_key": "", "time_key": "", "name_key": "", "message_key": ""},
            },
        },
    }})
}
