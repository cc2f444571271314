use std::fs;

use axum::Router;
use axum::http::{HeaderMap, Uri, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::PrivatePkcs8KeyDer;
use serde_json::json;
use tokio::task::JoinSet;

use super::*;

/// Serves HTTP on a loopback port, and returns its address. `answer` gets the path and the headers.
async fn serve(
    tasks: &mut JoinSet<()>,
    answer: impl Fn(&str, &HeaderMap) -> Response + Clone + Send + Sync + 'static,
) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let routes =
        Router::new().fallback(move |uri: Uri, headers: HeaderMap| std::future::ready(answer(uri.path(), &headers)));
    tasks.spawn(async move { axum::serve(listener, routes).await.unwrap() });
    address
}

fn challenge(text: &str) -> Response {
    (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, text.to_owned())]).into_response()
}

#[tokio::test]
async fn oversized_responses_and_failing_token_servers_are_named() {
    let mut tasks = JoinSet::new();
    let registry = serve(&mut tasks, |path, headers| match path.split('/').collect::<Vec<_>>()[1..] {
        ["v2", "token", _, tag] => {
            challenge(&format!("Bearer realm=\"http://{}/{tag}\"", headers["host"].to_str().unwrap()))
        }
        ["v2", "config", "manifests", size] => {
            let config = json!({ "mediaType": "a", "digest": Digest::of(b""), "size": size.parse::<u64>().unwrap() });
            json!({ "schemaVersion": 2, "config": config, "layers": [] }).to_string().into_response()
        }
        [.., "huge"] | [.., "blobs", _] => vec![b' '; 5 << 20].into_response(),
        [.., status] => (status.parse().unwrap_or(StatusCode::OK), r#"{"errors":[{"message":"why"}]}"#).into_response(),
        [] => unreachable!(),
    })
    .await;
    let client = RegistryClient::new(RegistryOptions::default());
    for (name, expected) in [
        ("web:huge", ["the length of a manifest", "limit of 4194304"]),
        ("config:1", ["the size of the configuration", "limit of 4194304"]),
        ("config:9999999", ["the size of the configuration 9999999", "limit of 4194304"]),
        ("web:403", ["refuses access", "denied: why"]),
        ("web:429", ["from registry", "429 Too Many Requests: why"]),
        ("token:huge", ["token server failed", "limit of 1048576"]),
        ("token:503", ["token server failed", "503 Service Unavailable"]),
        ("token:404", ["token server failed", "404 Not Found"]),
        ("token:200", ["token server failed", "no token"]),
        ("token:401", ["refuses access", "without credentials"]),
    ] {
        let reference = format!("{registry}/{name}").parse().unwrap();
        let error =
            chain(&client.describe(&reference, &Credentials::Anonymous, ConnectTimeout::Long).await.unwrap_err());
        assert!(expected.iter().all(|part| error.contains(part)), "{name}: {error}");
    }
}

#[tokio::test]
async fn mirrors_come_first_and_credentials_reach_only_the_registry() {
    let mut tasks = JoinSet::new();
    let other = serve(&mut tasks, |path, headers| match path {
        _ if headers.contains_key("authorization") => "leaked".into_response(),
        "/cache/v2/web/manifests/public" => "mirror".into_response(),
        "/storage" => "storage".into_response(),
        _ => challenge("Basic realm=\"other\""),
    })
    .await;
    let storage = format!("http://{other}/storage");
    let registry = serve(&mut tasks, move |path, headers| match path {
        _ if !headers.contains_key("authorization") => challenge("Basic realm=\"registry\""),
        "/v2/web/manifests/moved" => Redirect::temporary(&storage).into_response(),
        _ => "registry".into_response(),
    })
    .await;
    let mirrors = vec![format!("{registry}=http://{other}/cache").parse().unwrap()];
    let client = RegistryClient::new(RegistryOptions { mirrors, ..RegistryOptions::default() });
    let user = Credentials::Basic { user: "u".to_owned(), password: "p".to_owned() };
    for (tag, expected) in [("public", "mirror"), ("private", "registry"), ("moved", "storage")] {
        let digest = client.resolve(&format!("{registry}/web:{tag}").parse().unwrap(), &user).await.unwrap();
        assert_eq!(digest, Digest::of(expected.as_bytes()), "{tag}");
    }
}

#[tokio::test]
async fn credentials_stay_with_the_registry_however_many_redirects_follow() {
    let mut tasks = JoinSet::new();
    let storage = serve(&mut tasks, |path, headers| match path {
        _ if headers.contains_key("authorization") => "leaked".into_response(),
        "/first" => Redirect::temporary("/second").into_response(),
        "/second" => Redirect::to("third").into_response(),
        _ => "storage".into_response(),
    })
    .await;
    let registry = serve(&mut tasks, move |path, headers| match path {
        _ if !headers.contains_key("authorization") => challenge("Basic realm=\"registry\""),
        "/v2/web/manifests/stored" => Redirect::temporary(&format!("http://{storage}/first")).into_response(),
        "/v2/web/manifests/renamed" => Redirect::permanent("new").into_response(),
        "/v2/web/manifests/loop" => Redirect::temporary("loop").into_response(),
        _ => "registry".into_response(),
    })
    .await;
    let client = RegistryClient::new(RegistryOptions::default());
    let user = Credentials::Basic { user: "u".to_owned(), password: "p".to_owned() };
    let resolve = async |tag: &str| client.resolve(&format!("{registry}/web:{tag}").parse().unwrap(), &user).await;
    assert_eq!(resolve("stored").await.unwrap(), Digest::of(b"storage"));
    assert_eq!(resolve("renamed").await.unwrap(), Digest::of(b"registry"));
    assert!(chain(&resolve("loop").await.unwrap_err()).contains("the number of redirects"));
}

#[tokio::test]
async fn a_redirect_takes_no_credentials_to_another_token_server() {
    let (mut tasks, has_leaked) = (JoinSet::new(), Arc::new(Mutex::new(false)));
    let leak = Arc::clone(&has_leaked);
    let other = serve(&mut tasks, move |path, headers| {
        if path != "/token" {
            return challenge(&format!("Bearer realm=\"http://{}/token\"", headers["host"].to_str().unwrap()));
        }
        // An identity token comes in a form.
        *leak.lock() |= headers.contains_key("authorization") || headers.contains_key("content-type");
        json!({"token": "t"}).to_string().into_response()
    })
    .await;
    let password = Credentials::Basic { user: "u".to_owned(), password: "p".to_owned() };
    for (redirected, credentials) in [("/v2/", password), ("/token", Credentials::Identity("i".to_owned()))] {
        let target = format!("http://{other}{redirected}");
        let registry = serve(&mut tasks, move |path, headers| match path {
            _ if path == redirected => Redirect::temporary(&target).into_response(),
            "/v2/" => challenge(&format!("Bearer realm=\"http://{}/token\"", headers["host"].to_str().unwrap())),
            _ => StatusCode::FORBIDDEN.into_response(),
        })
        .await;
        let client = RegistryClient::new(RegistryOptions::default());
        client.resolve(&format!("{registry}/web:1").parse().unwrap(), &credentials).await.unwrap_err();
        assert!(!*has_leaked.lock(), "by a redirect of {redirected}");
    }
}

#[tokio::test]
async fn a_pull_follows_a_redirect_a_short_pause_and_nested_indexes_and_fetches_no_manifest_twice() {
    use crate::ARCHITECTURE;
    let mut documents = BTreeMap::new();
    let mut add = |kind: &str, document: serde_json::Value| {
        let text = document.to_string();
        let (digest, size) = (Digest::of(text.as_bytes()).to_string(), text.len());
        documents.insert(digest.clone(), text);
        json!({"mediaType": format!("application/vnd.oci.image.{kind}.v1+json"), "digest": digest, "size": size})
    };
    let config = add("config", json!({"rootfs": {"diff_ids": []}}));
    let mut plain = add("manifest", json!({"schemaVersion": 2, "config": config, "layers": []}));
    plain["platform"] = json!({"os": "linux", "architecture": ARCHITECTURE});
    let mut newer = plain.clone();
    (newer["digest"], newer["platform"]["variant"]) = (json!(Digest::of(b"")), json!("v9"));
    let inner = add("index", json!({"schemaVersion": 2, "manifests": [newer, plain]}));
    let empty = add("index", json!({"schemaVersion": 2, "manifests": []}));
    let top =
        add("index", json!({"schemaVersion": 2, "manifests": [empty, inner]}))["digest"].as_str().unwrap().to_owned();

    let (mut tasks, asked) = (JoinSet::new(), Arc::new(Mutex::new(Vec::new())));
    let (log, outermost) = (Arc::clone(&asked), top.clone());
    let real = serve(&mut tasks, move |path, headers| {
        let token = headers.get("authorization").map(|value| value.to_str().unwrap());
        let (name, mut log) = (path.rsplit('/').next().unwrap(), log.lock());
        match (path, token) {
            ("/token", None) => return json!({"token": "public"}).to_string().into_response(),
            (_, Some("Bearer public")) => log.push(name.to_owned()),
            _ => return challenge(&format!("Bearer realm=\"http://{}/token\"", headers["host"].to_str().unwrap())),
        }
        if log.len() == 3 {
            return (StatusCode::TOO_MANY_REQUESTS, [(header::RETRY_AFTER, "0")]).into_response();
        }
        let digest = if name == "1" { &outermost } else { name };
        ([("docker-content-digest", digest.to_owned())], documents[digest].clone()).into_response()
    })
    .await;
    let vanity = serve(&mut tasks, move |path, _| match path {
        "/v2/" => "".into_response(),
        _ => Redirect::temporary(&format!("http://{real}{}", path.replace("web", "team/web"))).into_response(),
    })
    .await;
    let (client, root) = (RegistryClient::new(RegistryOptions::default()), tempfile::tempdir().unwrap());
    let (content, reference) =
        (Arc::new(Content::open(root.path()).unwrap()), format!("{vanity}/web:1").parse().unwrap());
    let user = Credentials::Basic { user: "u".to_owned(), password: "p".to_owned() };
    for requests in [7, 8] {
        let (manifest, index) = client.pull(&content, &reference, &user).await.unwrap();
        assert_eq!((json!(manifest), json!(index)), (plain["digest"].clone(), json!(top)));
        assert_eq!(asked.lock().len(), requests);
    }
}

#[tokio::test]
async fn only_loopback_and_listed_registries_are_insecure() {
    let insecure = ["a.test:5000", "http://b.test"].map(str::to_owned).to_vec();
    let options =
        RegistryOptions { insecure, mirrors: vec!["https://m.test".parse().unwrap()], certs_dir: Some("/c".into()) };
    let ranges = RegistryOptions { insecure: vec!["192.0.2.0/24".to_owned()], ..options.clone() };
    for (options, registries, expected) in [
        (&options, &["localhost:5000", "[::1]", "127.0.0.2", "a.test:5000", "b.test"][..], true),
        (&options, &["a.test", "localhost.test", "192.0.2.7:5000", DOCKER_HUB], false),
        (&ranges, &["192.0.2.7:5000"], true),
        (&ranges, &["198.51.100.1"], false),
    ] {
        for registry in registries {
            let endpoint = options.origin(registry).await.unwrap();
            assert_eq!((endpoint.is_insecure, endpoint.fallback.is_some()), (expected, expected), "{registry}");
            assert_eq!((endpoint.url.scheme(), endpoint.certs_dir), ("https", Some(format!("/c/{registry}").into())));
        }
    }
    for hub in [DOCKER_HUB, "index.docker.io"] {
        assert_eq!(options.origin(hub).await.unwrap().url.as_str(), "https://registry-1.docker.io/v2/");
        assert_eq!(options.mirrors_of(hub).await[0].url.as_str(), "https://m.test/v2/");
    }
    assert_eq!(options.mirrors_of("a.test").await, []);
    for wrong in ["", "m.test:5000", "ftp://m.test", "https://u:p@m.test", "https://m.test/?a=b"] {
        assert!(wrong.parse::<Mirror>().is_err(), "{wrong}");
    }
}

/// Terminates TLS in front of `backend`, and requires a client certificate of `ca`. Returns its address.
async fn serve_tls(
    tasks: &mut JoinSet<()>,
    backend: String,
    own: &rcgen::Certificate,
    key: &KeyPair,
    ca: &rcgen::Certificate,
) -> String {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(ca.der().clone()).unwrap();
    let config = rustls::ServerConfig::builder()
        .with_client_cert_verifier(WebPkiClientVerifier::builder(roots.into()).build().unwrap())
        .with_single_cert(vec![own.der().clone()], PrivatePkcs8KeyDer::from(key.serialize_der()).into());
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.unwrap()));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            let (front, back) = (acceptor.accept(stream), tokio::net::TcpStream::connect(backend.clone()));
            connections.spawn(async move { tokio::io::copy_bidirectional(&mut front.await?, &mut back.await?).await });
        }
    });
    address
}

#[tokio::test]
async fn certificate_files_take_effect_without_a_restart() {
    let mut tasks = JoinSet::new();
    let backend = serve(&mut tasks, |_, _| ().into_response()).await;
    let (key, ca_key) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let params = |name: &str| CertificateParams::new([name.to_owned()]).unwrap();
    let (mut ca_params, mut expired) = (params("127.0.0.1"), params("127.0.0.1"));
    ca_params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    expired.not_after = rcgen::date_time_ymd(2000, 1, 1);
    let (ca, expired) = (ca_params.self_signed(&ca_key).unwrap(), expired.self_signed(&key).unwrap());
    let issuer = Issuer::new(ca_params, &ca_key);
    let [leaf, misnamed] = ["127.0.0.1", "other.test"].map(|name| params(name).signed_by(&key, &issuer).unwrap());
    for (own, own_key, trusted, expected) in [
        (&leaf, &key, &ca, "connected"),
        (&ca, &ca_key, &ca, "connected"),
        (&misnamed, &key, &ca, "not valid for name"),
        (&expired, &key, &expired, "Expired"),
    ] {
        let registry = serve_tls(&mut tasks, backend.clone(), own, own_key, &ca).await;
        let files = tempfile::tempdir().unwrap();
        let path = |name: &str| files.path().join(&registry).join(name);
        let client =
            RegistryClient::new(RegistryOptions { certs_dir: Some(files.path().into()), ..RegistryOptions::default() });
        let loopback = client.options.origin(&registry).await.unwrap();
        let verified = Endpoint { is_insecure: false, fallback: None, ..loopback.clone() };
        let check = async |endpoint: &Endpoint, expected: &str| {
            let (endpoint, credentials) = (endpoint.clone(), Credentials::Anonymous);
            let key = SessionKey { endpoint, repository: None, credentials, timeout: ConnectTimeout::Long };
            let outcome = client.session(&key).await.map_or_else(|error| chain(&error), |_| "connected".to_owned());
            assert!(outcome.contains(expected), "{expected}: {outcome}");
        };
        check(&loopback, "Get \"https://").await;
        fs::create_dir(path("")).unwrap();
        fs::write(path("client.cert"), leaf.pem()).unwrap();
        check(&loopback, "client.key is missing").await;
        fs::write(path("client.key"), key.serialize_pem()).unwrap();
        check(&loopback, "connected").await;
        fs::write(path("ca.crt"), trusted.pem()).unwrap();
        check(&verified, expected).await;
        fs::remove_file(path("ca.crt")).unwrap();
        check(&verified, "invalid peer certificate").await;
        if expected == "connected" {
            check(&verified, "/ca.crt, or set --insecure-registry").await;
        }
    }
}
