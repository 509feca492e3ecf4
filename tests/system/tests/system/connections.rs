//! Tests every form of URL on every server: the address, the credentials and the settings.

use std::time::Duration;

use tenure_support::{Client, Failure, Server, ServerVersion, TestClient, has_ipv6};

type Outcome = Result<(), Failure>;

const NAME: &str = "orders";
const MINUTE: Duration = Duration::from_mins(1);
/// These values contain every character that is special in a URL.
const USER: &str = "us:er@/?#[]%25&=+;";
const PASSWORD: &str = "p:a@s/s?w#o%r&d=+;\"'ü ";
const PREFIX: &str = "bill ing/?#%2F&=+ä:";
const CLIENT_NAME: &str = "web-1:a%20&b=c+d?#/";

fn escape(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

/// Acquires, renews and releases a lock through `url`. Checks that its key is in `database`.
fn check_url(server: &Server, url: &str, database: &str, key: &str) -> Result<Client, Failure> {
    let mut client = server.client()?;
    client.ok(&["SELECT", database])?;
    let tenure = TestClient::connect(url, "me").map_err(|error| format!("{url}: {error}"))?;
    let lock = tenure.hold(NAME, MINUTE)?;
    assert!(client.exists(key)?, "{url}: {:?}", client.keys()?);
    tenure.wait(lock.renew_now())??;
    tenure.release(lock)?;
    assert!(!client.exists(key)?);
    Ok(client)
}

#[test]
fn every_url_form_connects_to_the_right_server_and_database() -> Outcome {
    let (arguments, host) = match has_ipv6() {
        true => (&["--bind", "127.0.0.1", "::1"][..], "[::1]"),
        false => (&[][..], "127.0.0.1"),
    };
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, arguments)?;
        let (port, path) = (server.port(), server.socket_path());
        let path = path.display();
        for (url, database) in [
            (format!("redis://127.0.0.1:{port}"), "0"),
            (format!("valkey://localhost:{port}/"), "0"),
            (format!("redis://{host}:{port}/3"), "3"),
            (format!("VALKEY://127.0.0.1:{port}?db=4"), "4"),
            (format!("redis+unix://{path}"), "0"),
            (format!("valkey+unix://{path}?db=5"), "5"),
        ] {
            check_url(&server, &url, database, "lock:orders")?;
        }
    }
    Ok(())
}

#[test]
fn special_characters_in_user_password_prefix_and_client_name_work() -> Outcome {
    for kind in ServerVersion::selected() {
        let server = Server::start(kind, &[])?;
        let password = format!(">{PASSWORD}");
        let words = [
            "ACL", "SETUSER", USER, "reset", "on", &password, "~*", "+@all",
        ];
        server.client()?.ok(&words)?;
        let login = format!("{}:{}", escape(USER), escape(PASSWORD));
        let query = format!(
            "prefix={}&client_name={}",
            escape(PREFIX),
            escape(CLIENT_NAME)
        );
        let port = server.port();
        let path = server.socket_path();
        for url in [
            format!("redis://{login}@127.0.0.1:{port}/2?{query}"),
            format!("redis+unix://{login}@{}?{query}&db=2", path.display()),
        ] {
            let tenure = TestClient::connect(&url, "me")?;
            let mut client = check_url(&server, &url, "2", &format!("{PREFIX}{NAME}"))?;
            let list = client.ok(&["CLIENT", "LIST"])?.text();
            let field = format!(" name={CLIENT_NAME} ");
            assert!(list.contains(&field), "{list}");
            assert!(list.contains(&format!(" user={USER} ")), "{list}");
            assert!(!format!("{tenure:?}").contains(PASSWORD));
        }
    }
    Ok(())
}

#[test]
fn timeouts_in_the_url_are_applied() -> Outcome {
    let kinds = ServerVersion::selected();
    let server = Server::start(*kinds.first().ok_or("no server")?, &[])?;
    server.freeze(true);
    let port = server.port();
    // The kernel still accepts connections for a frozen server, but no reply arrives.
    let connects_within = |limit: &str| {
        let url = format!("redis://127.0.0.1:{port}?connect_timeout={limit}");
        let tenure = TestClient::start(&url, |config| config)?;
        tenure.wait_at_most(Duration::from_secs(10), tenure.locks().ready())
    };
    assert!(connects_within("100ms")?.is_err());
    assert!(connects_within("60s").is_err(), "it did not wait");
    for (query, expected) in [
        ("connect_timeout=0s", "a connect_timeout of"),
        ("reply_timeout=301s", "a reply_timeout of"),
        ("max_reconnect_delay=6m", "a max_reconnect_delay of"),
        ("client_name=a%20b", "client name"),
        ("prefix=%7B", "prefix"),
    ] {
        let url = format!("redis://127.0.0.1:{port}?{query}");
        let shown = TestClient::connect(&url, "me").unwrap_err().to_string();
        assert!(shown.contains(expected), "{query}: {shown}");
    }
    Ok(())
}
