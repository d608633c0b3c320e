//! The table of programs. [`super::process`] lists the variables that their shell scripts can use.

use std::net::SocketAddr;
use std::ops::RangeInclusive;

/// A dnsmasq process listens at each of these UDP ports.
pub(super) const DNS_PORTS: RangeInclusive<u16> = 5300..=5332;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Program {
    MariaDb,
    PostgreSql,
    Redis,
    Nginx,
    OpenSsh,
    Dnsmasq,
}

/// How to run a program's server and clients.
pub(super) struct Spec {
    pub(super) port: u16,
    /// A script that creates the files that all servers of a test share.
    pub(super) prepare_script: Option<&'static str>,
    pub(super) server_script: &'static str,
    /// A client script that keeps one connection open, and prints a [`Reply`] for each `request` on
    /// its standard input.
    pub(super) session_script: &'static str,
    pub(super) request: &'static str,
    /// A client script for a single request. If it is `None`, `session_script` is used.
    pub(super) one_shot_script: Option<&'static str>,
    /// A script that uploads the file `payload` and prints its download, on one connection. It can
    /// call `session_script` as a shell function.
    pub(super) bulk_script: Option<&'static str>,
    /// A substring of the server's banner, for protocols in which the server sends first.
    pub(super) banner: Option<&'static str>,
}

/// The addresses of a connection as reported by the server. All servers use the format of Redis's
/// `CLIENT INFO`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Reply {
    /// The client's address as the server sees it. `None` for dnsmasq, which cannot report it.
    pub(super) client: Option<SocketAddr>,
    pub(super) server: SocketAddr,
}

impl Program {
    pub(super) const ALL: [Self; 6] =
        [Self::MariaDb, Self::PostgreSql, Self::Redis, Self::Nginx, Self::OpenSsh, Self::Dnsmasq];

    pub(super) fn spec(self) -> &'static Spec {
        match self {
            Self::MariaDb => &MARIADB,
            Self::PostgreSql => &POSTGRESQL,
            Self::Redis => &REDIS,
            Self::Nginx => &NGINX,
            Self::OpenSsh => &OPENSSH,
            Self::Dnsmasq => &DNSMASQ,
        }
    }

    pub(super) fn listen_ports(self) -> (&'static str, RangeInclusive<u16>) {
        let port = self.spec().port;
        if self == Self::Dnsmasq { ("udp", DNS_PORTS) } else { ("tcp", port..=port) }
    }
}

impl Reply {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let field = |key| {
            text.split([' ', '"', '\n']).find_map(|word| word.strip_prefix(key)?.parse().ok())
        };
        Some(Self { client: field("addr="), server: field("laddr=")? })
    }
}

const SELECT_PAYLOAD: &str = r#"{ printf "select '"; cat payload; echo "';"; } | session"#;

const MARIADB: Spec = Spec {
    port: 3306,
    prepare_script: Some(include_str!("servers/mariadb-prepare.sh")),
    server_script: include_str!("servers/mariadb.sh"),
    session_script: "mariadb --no-defaults --user=client --host=$ADDRESS --port=$PORT --skip-ssl \
              --connect-timeout=$TIMEOUT --skip-reconnect --batch --unbuffered --skip-column-names",
    request: "select concat('addr=', host, ' laddr=', @@report_host, ':', @@port) \
              from information_schema.processlist where id = connection_id();\n",
    one_shot_script: None,
    bulk_script: Some(SELECT_PAYLOAD),
    banner: Some("MariaDB"),
};

const POSTGRESQL: Spec = Spec {
    port: 5432,
    // The symlink bypasses Debian's Perl wrapper for psql, which takes longer to start than psql
    // itself.
    prepare_script: Some(
        "ln -s $(dirname $(ls -v /usr/lib/postgresql/*/bin/initdb | tail -n 1)) postgresql
         install --directory --owner=postgres cluster
         setpriv --reuid=postgres postgresql/initdb --no-sync --auth=trust --wal-segsize=1 cluster
         echo 'host all all all trust' >cluster/pg_hba.conf",
    ),
    server_script: include_str!("servers/postgresql.sh"),
    session_script: "postgresql/psql --no-psqlrc --host=$ADDRESS --port=$PORT --username=postgres \
              --no-align --tuples-only --set=ON_ERROR_STOP=1",
    request: "select format('addr=%s:%s laddr=%s:%s', \
              inet_client_addr(), inet_client_port(), inet_server_addr(), inet_server_port());\n",
    one_shot_script: None,
    bulk_script: Some(SELECT_PAYLOAD),
    banner: None,
};

const REDIS: Spec = Spec {
    port: 6379,
    // Creates the `redis-server` symlink to the binary in redis-tools. The package redis-server
    // would also install a system service.
    prepare_script: Some("ln -s /usr/bin/redis-check-rdb redis-server"),
    server_script: "../redis-server --port $PORT --protected-mode no --save ''",
    session_script: "redis-cli -h $ADDRESS -p $PORT",
    request: "client info\n",
    one_shot_script: Some("redis-cli -h $ADDRESS -p $PORT client info"),
    bulk_script: Some("redis-cli -h $ADDRESS -p $PORT -x echo <payload"),
    banner: None,
};

const NGINX: Spec = Spec {
    port: 8080,
    prepare_script: None,
    server_script: include_str!("servers/nginx.sh"),
    // Uses socat instead of curl, because curl reads all its requests before it sends the first.
    session_script: "socat - TCP:$ADDRESS:$PORT",
    request: "GET / HTTP/1.1\r\nHost: nginx\r\n\r\n",
    one_shot_script: Some("curl -q -fsS http://$ADDRESS:$PORT/"),
    bulk_script: Some(
        "url=http://$ADDRESS:$PORT/file; curl -q -fsS -T payload $url --next -f $url",
    ),
    banner: None,
};

const OPENSSH: Spec = Spec {
    port: 2222,
    prepare_script: Some(
        r#"for key in host_key user_key; do ssh-keygen -q -t ecdsa -N '' -f $key; done
           echo "* $(cat host_key.pub)" >known_hosts"#,
    ),
    server_script: include_str!("servers/openssh.sh"),
    session_script: r#"ssh -F none -o BatchMode=yes -o UserKnownHostsFile=known_hosts -i user_key \
                -p $PORT root@$ADDRESS "${1:-sh}""#,
    request: "set -- $SSH_CONNECTION; echo addr=$1:$2 laddr=$3:$4\n",
    one_shot_script: None,
    bulk_script: Some("session cat <payload"),
    banner: Some("SSH-2.0-OpenSSH"),
};

const DNSMASQ: Spec = Spec {
    port: *DNS_PORTS.start(),
    prepare_script: None,
    server_script: include_str!("servers/dnsmasq.sh"),
    // A fixed source port makes the queries of a session one flow.
    session_script: "while read -r name; do
                  dig -r -b 0.0.0.0#$((10000 + 257 * NUMBER)) @$ADDRESS -p $PORT \
                      +short +tries=1 +timeout=$TIMEOUT $name TXT
              done",
    request: "server.test\n",
    one_shot_script: None,
    bulk_script: None,
    banner: None,
};
