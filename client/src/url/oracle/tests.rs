use crate::url::{DatabaseUrl, StoreLocation, Url};

fn parse_with(text: &str, variables: &[(&str, &str)]) -> Result<DatabaseUrl, String> {
    let environment = |name: &str| {
        let variable = variables.iter().find(|(known, _)| *known == name);
        variable.map(|(_, value)| (*value).to_owned())
    };
    match Url::parse(text, &environment).map(|url| url.location) {
        Ok(StoreLocation::Database(url)) => Ok(url),
        Ok(other) => panic!("{other:?}"),
        Err(error) => Err(error.to_string()),
    }
}

fn parse(text: &str) -> Result<DatabaseUrl, String> {
    parse_with(text, &[])
}

/// Returns the two columns of each line of a table.
fn rows(table: &str) -> impl Iterator<Item = (&str, &str)> {
    let lines = table.trim().lines();
    lines.map(|line| line.trim().split_once(" | ").unwrap())
}

#[test]
fn every_form_gives_the_same_settings() {
    let forms = r#"
        oracle://app:p%40%2Fw@db1:1522/shop?prefix=a
        oracle+oracledb://app:p%40%2Fw@db1:1522/?service_name=shop&prefix=a&mode=session
        oracle://?host=db1&port=1522&dbname=shop&user=app&password=p@/w&prefix=a
        oracle:app/p@/w@db1:1522/shop?prefix=a&expire_time=1
        oracle:app/"p@/w"@tcp://db1:1522/shop?prefix=a
        jdbc:oracle:thin:app/p@/w@//db1:1522/shop?prefix=a
        jdbc:oracle:thin:@db1:1522/shop?user=app&password=p%40/w&prefix=a
        jdbc:oracle:thin:app/p@/w@(DESCRIPTION=(ADDRESS=(PORT=1522)(HOST=db1))(CONNECT_DATA=(SERVICE_NAME=shop)))?prefix=a
        oracle:User Id=app;Password=p@/w;Data Source=db1:1522/shop;Min Pool Size=1;prefix=a
        oracle:Data Source=app/p@/w@db1:1522/shop;prefix=a
        oracle:Data Source=(description = (address = (host = db1) (port = 1522)) (connect_data = (service_name = "shop")));uid=app;pwd=p@/w;prefix=a"#;
    for form in forms.trim().lines() {
        let url = parse(form).unwrap_or_else(|error| panic!("{form}: {error}"));
        let names = ["user", "password", "prefix", "tls", "mode"];
        let values = names.map(|name| url.setting(name).unwrap_or_default());
        assert_eq!(values, ["app", "p@/w", "a", "off", "session"], "{form}");
        assert_eq!(url.to_string(), "oracle://db1:1522/shop", "{form}");
        let again = parse(url.as_str()).unwrap();
        assert_eq!(
            (again.password(), again.to_string()),
            (url.password(), url.to_string())
        );
    }
}

#[test]
fn addresses_and_tls_are_translated() {
    let table = r#"
        db1/shop | host=db1 port=1521 database=shop
        [::1]:1522/shop.example-1.com | host=::1 port=1522 database=shop.example-1.com
        [1:2:3::4:5]/shop | host=1:2:3::4:5 port=1521
        db1:1522:ORCL | host=db1 port=1522 sid=ORCL database=
        db1,db2:1522,db3;db4:1523/shop | host=db1,db2,db3,db4 port=1522,1522,1521,1523
        db1/shop:dedicated/shop2 | database=shop server=dedicated instance=shop2
        (description=(address=(protocol=tcps)(host=db1))(connect_data=(service_name=shop))(security=(ssl_server_dn_match=no))) | tls=verify-full
        tcps://db1:2484/shop?ssl_server_dn_match=yes | tls=verify-full port=2484
        db1/shop?tls=verify-full | tls=verify-full
        db1/shop?wallet_location=/w&wallet_password=x | tls=verify-full wallet=/w wallet_password=x
        (DESCRIPTION=(CONNECT_TIMEOUT=90 sec)(RETRY_COUNT=20)(ADDRESS_LIST=(LOAD_BALANCE=on)(ADDRESS=(PROTOCOL=TCPS)(HOST=a)(PORT=1))(ADDRESS=(PROTOCOL=TCPS)(HOST=[::1])))(CONNECT_DATA=(SID=X)(FAILOVER_MODE=(TYPE=select)))(SECURITY=(MY_WALLET_DIRECTORY="/w(1)"))) | host=a,::1 port=1,1521 sid=X tls=verify-full wallet=/w(1)"#;
    for (server, settings) in rows(table) {
        let url = parse(&format!("oracle:u/p@{server}"));
        let url = url.unwrap_or_else(|error| panic!("{server}: {error}"));
        for (name, value) in settings.split(' ').flat_map(|it| it.split_once('=')) {
            assert_eq!(url.setting(name).unwrap_or_default(), value, "{server}");
        }
    }
}

#[test]
fn errors_name_the_cause_and_never_the_password() {
    let table = r#"
        //u:hunter@h/s?mode=lease | only session locks
        //u:hunter@h/s?tls=encrypt-only | allowed are verify-full, off
        //u:hunter@h/s?ca=a.pem | wallet_location
        //u:hunter@h/s?service_name=t | two different values for the database
        //u:hunter@h:1/s?port=2 | two different values for the port
        //u:hunter@h:1521 | names no service
        //u:hunter@/s | host of the URL is missing
        //u:hunter@h/s)(SERVER=pooled | service, SID or instance
        //u:hunter@h)(PORT/s | host of the URL
        //u:hunter@h/s?sid=x | has a SID, and also
        //u/hunter@h/s | `/` before its `@`
        //u:x?hunter@h/s | is not known
        //u:hunter | port
        u/hunter | has no `@`
        u:hunter@h/s | USER/PASSWORD
        u/x@hunter | TNS_ADMIN
        u/"hunter@h/s | closing quote
        @h/s?password=x@hunter/s | `@` after a `?`
        u/hunter@h/s:pooled | DRCP
        u/hunter@h/s?pool_purity=new | DRCP
        u/hunter@ldap://h/s | allowed are tcp, tcps
        u/hunter@tcps://h/s?tls=off | two different values for the protocol
        u/hunter@tcp://h/s?wallet_location=/w | turns TLS off
        u/hunter@h/s?wallet_password=x&hunter=y | is not known
        u/hunter@h/s?oracle.net.encryption_client=REQUIRED | is not known
        u/hunter@(DESCRIPTION=(ADDRESS=(HOST=h)) | descriptor is not valid
        u/hunter@(DESCRIPTION=(ADDRESS=(HOST=h))) x | descriptor is not valid
        u/hunter@(DESCRIPTION=(ADDRESS=(HOST=h)(HOST=i))) | descriptor is not valid
        u/hunter@(DESCRIPTION=(ADDRESS=(HOST=h))(CONNECT_DATA=(SID=s)(SERVER=POOLED))) | DRCP
        u/hunter@(DESCRIPTION=(ADDRESS=(HOST=h)(HTTPS_PROXY=p))) | cannot use a proxy
        u/hunter@(DESCRIPTION=(SOURCE_ROUTE=on)) | `source_route`
        u/hunter@(DESCRIPTION=(SECURITY=(SSL_SERVER_CERT_DN="CN=a (b)"))) | `ssl_server_cert_dn`
        u/hunter@(DESCRIPTION=(SECURITY=(SSL_VERSION=1.3))) | `ssl_version`
        u/hunter@(DESCRIPTION=(ADDRESS=(PROTOCOL=tcp)(HOST=h))(ADDRESS=(PROTOCOL=tcps)(HOST=i))) | values for the protocol
        User Id=sys;Password=hunter;Data Source=h/s;DBA Privilege=SYSDBA | ordinary user
        User Id=u;Password=hunter;Data Source=h/s;Data Source=i/s | two different values
        User Id=u;Password=x;hunter=y;Data Source=h/s | is not known
        User Id=u Password=hunter;Data Source=h/s | contains the password"#;
    for (rest, expected) in rows(table) {
        let error = parse(&format!("oracle:{rest}")).expect_err(rest);
        assert!(error.contains(expected), "{rest}: {error}");
        assert!(!error.contains("hunter"), "{rest}: {error}");
    }
}

#[test]
#[cfg(feature = "_text")]
fn aliases_are_read_from_tnsnames_and_checked_like_descriptors() {
    use std::fs;

    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path();
    fs::create_dir_all(folder.join("circle")).unwrap();
    let entries = "# old = db0/shop\nSHOP, shop.world =\n  (DESCRIPTION = # the primary :)\n    (ADDRESS = (HOST = db1)(PORT = 1522))\n    \
        (CONNECT_DATA = (SERVICE_NAME = shop)))\nIFILE = more.ora\ntoken = (DESCRIPTION = (SECURITY = (TOKEN_AUTH = OAUTH)))\nself = self";
    fs::write(folder.join("tnsnames.ora"), entries).unwrap();
    fs::write(folder.join("more.ora"), "easy = db2/shop\r\n").unwrap();
    fs::write(folder.join("circle/tnsnames.ora"), "ifile=tnsnames.ora").unwrap();
    let path = folder.to_str().unwrap();
    let table = format!(
        "oracle://u:p@shop | oracle://db1:1522/shop
        oracle:User Id=u;Password=p;Data Source=Shop.World | oracle://db1:1522/shop
        jdbc:oracle:thin:u/p@easy | oracle://db2/shop
        oracle:u/p@old | an alias that
        oracle:u/p@self | names no service
        oracle:u/p@token | `token_auth`
        oracle:u/p@shop?TNS_ADMIN={path}/missing | cannot be read
        oracle:u/p@shop?TNS_ADMIN={path}/circle | included too deeply"
    );
    for (text, expected) in rows(&table) {
        let result = parse_with(text, &[("TNS_ADMIN", path)]);
        let shown = result.map_or_else(|error| error, |url| url.to_string());
        assert!(shown.contains(expected), "{text}: {shown}");
    }
}
