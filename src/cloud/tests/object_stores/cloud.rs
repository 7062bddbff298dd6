//! The configuration, errors and limits of `CloudStore`.

use std::io::Read;
use std::net::TcpListener;
use std::pin::pin;

use futures_util::future::{Either, select, select_all};
use tailwater_shards::object_store::ObjectErrorKind::{
    AlreadyExists, Denied, Full, NotFound, Unavailable,
};
use tailwater_shards::object_store::{Lane, PutMode};
use tailwater_shards::{Engine, spawn_blocking_io};

use crate::fake_s3::FakeS3;
use crate::{create, kind, on_shard};

#[test]
fn errors_of_every_provider_are_classified_and_show_no_secret() {
    let server = FakeS3::start();
    let account =
        r#"{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true}"#;
    let variables = [
        ("AZURE_STORAGE_ENDPOINT", &*server.endpoint),
        ("AZURE_ALLOW_HTTP", "true"),
        ("AZURE_STORAGE_ACCOUNT", "account"),
        ("AZURE_STORAGE_SAS_TOKEN", "sig=SECRET"),
        ("GOOGLE_BASE_URL", &*server.endpoint),
        ("GOOGLE_ALLOW_HTTP", "true"),
        ("GOOGLE_SERVICE_ACCOUNT_KEY", account),
    ];
    let open = |url| server.open(url, &variables).unwrap();
    for store in [server.store(), open("az://container"), open("gs://bucket")] {
        let server = server.clone();
        on_shard(None, store, async move |store| {
            let respond = |status, code| {
                server.respond_with(
                    status,
                    "",
                    &format!("<Code>{code}</Code><Token>SECRET</Token>"),
                )
            };
            for (status, code, expected) in [
                (403, "SignatureDoesNotMatch", Denied),
                (400, "ExpiredToken", Denied),
                (403, "QuotaExceeded", Full),
                (507, "XMinioStorageFull", Full),
                (503, "SlowDown", Unavailable),
                (409, "ConditionalRequestConflict", Unavailable),
                (404, "NoSuchBucket", Unavailable),
                (404, "ContainerNotFound", Unavailable),
            ] {
                respond(status, code);
                for error in [
                    create(store, "a", "").await.unwrap_err(),
                    store.get("a", 0..1).await.unwrap_err(),
                    store.list("a", None).await.unwrap_err(),
                    store.delete("a").await.unwrap_err(),
                ] {
                    let shown = format!("{store:?} {error}");
                    assert_eq!(error.kind, expected, "{shown}");
                    assert!(shown.contains(code) && !shown.contains("SECRET"), "{shown}");
                }
            }
            for (status, code) in [(412, "PreconditionFailed"), (409, "BlobAlreadyExists")] {
                respond(status, code);
                assert_eq!(kind(create(store, "a", "").await), AlreadyExists);
            }
            respond(404, "NoSuchKey");
            assert_eq!(kind(store.get("a", 0..1).await), NotFound);
        });
    }
}

#[test]
fn missing_credentials_are_reported_as_denied() {
    let server = FakeS3::start();
    server.respond_with(404, "", "");
    on_shard(
        None,
        server.open("s3://bucket", &[]).unwrap(),
        async |store| {
            assert_eq!(kind(store.get("a", 0..1).await), Denied);
        },
    );
}

#[test]
fn oversized_and_inconsistent_responses_fail() {
    let server = FakeS3::start();
    on_shard(None, server.store(), async move |store| {
        for body in ["0", "012"] {
            server.respond_with(206, "Content-Range: bytes 0-1/9\r\n", body);
            assert_eq!(kind(store.get("a", 0..2).await), Unavailable);
        }
        server.respond_with(200, "", &" ".repeat((32 << 20) + 1));
        assert!(
            store
                .list("", None)
                .await
                .unwrap_err()
                .detail
                .contains("exceeds")
        );
        let endless = "<ListBucketResult><NextContinuationToken>same</NextContinuationToken></ListBucketResult>";
        server.respond_with(200, "", endless);
        assert!(
            store
                .list_directories("")
                .await
                .unwrap_err()
                .detail
                .contains("paginate")
        );
    });
}

#[test]
fn range_is_applied_if_the_server_ignores_it() {
    let server = FakeS3::start();
    server.respond_with(200, "", "012345");
    on_shard(None, server.store(), async |store| {
        assert_eq!(store.get("a", 2..4).await.unwrap(), "23")
    });
}

#[test]
fn empty_partial_response_at_the_end_of_an_object_is_accepted() {
    let server = FakeS3::start();
    server.respond_with(206, "Content-Range: bytes 6-5/6\r\n", "");
    on_shard(None, server.store(), async |store| {
        assert_eq!(store.get("a", 6..9).await.unwrap(), "")
    });
}

#[test]
fn dropped_request_closes_its_connection_on_every_engine() {
    for engine in Engine::REAL {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", silent.local_addr().unwrap());
        let variables = [
            ("AWS_ENDPOINT_URL", &*endpoint),
            ("AWS_SKIP_SIGNATURE", "true"),
        ];
        on_shard(
            Some(engine),
            FakeS3::start().open("s3://bucket", &variables).unwrap(),
            async move |store| {
                let silent = silent.try_clone().unwrap();
                let received = pin!(spawn_blocking_io(move || {
                    let (mut stream, _) = silent.accept().unwrap();
                    stream.read_exact(&mut [0]).unwrap();
                    stream
                }));
                let Either::Right((stream, request)) = select(store.get("a", 0..1), received).await
                else {
                    panic!("the request ended without a response");
                };
                drop(request);
                spawn_blocking_io(move || std::io::read_to_string(stream))
                    .await
                    .unwrap();
            },
        );
    }
}

#[test]
fn environment_takes_precedence_over_aws_profiles() {
    let server = FakeS3::start();
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join(".aws");
    std::fs::create_dir(&dir).unwrap();
    let credentials = "[default]\naws_access_key_id=first\naws_secret_access_key=x\n\
        [work]\naws_access_key_id = second # comment\naws_secret_access_key = x\n";
    std::fs::write(dir.join("credentials"), credentials).unwrap();
    std::fs::write(dir.join("config"), "[profile work]\nregion = eu-west-1\n").unwrap();
    let all = [
        ("HOME", home.path().to_str().unwrap()),
        ("AWS_PROFILE", "work"),
        ("AWS_ACCESS_KEY_ID", "third"),
        ("AWS_SECRET_ACCESS_KEY", "x"),
        ("AWS_REGION", "ap-south-1"),
    ];
    for (count, id, region) in [
        (1, "first", "us-east-1"),
        (2, "second", "eu-west-1"),
        (5, "third", "ap-south-1"),
    ] {
        let store = server.open("s3://bucket", &all[..count]).unwrap();
        on_shard(None, store, async |store| store.delete("a").await.unwrap());
        let header = server.last_header("authorization");
        assert!(
            header.contains(&format!("Credential={id}/")) && header.contains(region),
            "{header}"
        );
    }
}

#[test]
fn invalid_settings_are_rejected_without_showing_them() {
    let server = FakeS3::start();
    for url in [
        "s3://",
        "s3://id:SECRET@bucket",
        "s3://bucket/a?sig=SECRET",
        "s3://bucket/../a",
        "ftp://bucket",
    ] {
        assert!(
            !server
                .open(url, &[])
                .unwrap_err()
                .to_string()
                .contains("SECRET")
        );
    }
    for (name, value) in [
        ("AWS_ENDPOINT_URL", "localhost:9000"),
        ("AWS_ENDPOINT_URL", "http://id:SECRET@localhost"),
        ("AWS_REGION", "us east"),
        ("AWS_SESSION_TOKEN", "SECRET\nSECRET"),
        ("AWS_PROFILE", "missing"),
    ] {
        let message = server
            .open("s3://bucket", &[(name, value)])
            .unwrap_err()
            .to_string();
        assert!(
            message.contains(name) && !message.contains("SECRET"),
            "{message}"
        );
    }
}

#[test]
fn requests_do_not_wait_behind_other_lanes() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", silent.local_addr().unwrap());
    let variables = [
        ("AWS_ENDPOINT_URL", &*endpoint),
        ("AWS_SKIP_SIGNATURE", "true"),
    ];
    let store = FakeS3::start().open("s3://bucket", &variables).unwrap();
    on_shard(None, store, async move |store| {
        let mut requests = Vec::from_iter((0..64).map(|_| store.get("segment", 0..1)));
        let [journal, takeover] =
            [Lane::Journal, Lane::Takeover].map(|it| store.in_lane(it).unwrap());
        requests.extend((0..64).map(|_| takeover.get("manifest", 0..1)));
        let put = journal.put("data", Vec::new(), PutMode::Create);
        let silent = silent.try_clone().unwrap();
        let count = requests.len() + 1;
        let accept = move || Vec::from_iter(silent.incoming().take(count));
        let ended = select(select_all(requests), put);
        let accepted = pin!(spawn_blocking_io(accept));
        assert!(matches!(select(ended, accepted).await, Either::Right(_)));
    });
}
