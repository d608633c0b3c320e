//! ESP interoperability with scapy, in both directions.

use tests::prelude::*;

const CIPHERS: [(&str, usize); 3] =
    [("aes-128-gcm", 16), ("aes-256-gcm", 32), ("chacha20-poly1305", 32)];

/// One combination of SA parameters. Its key files and captures are in `directory`.
struct Case {
    directory: PathBuf,
    cipher: &'static str,
    /// The key and its salt, in hex.
    key: String,
    has_esn: bool,
    is_tunnel: bool,
    has_udp_encap: bool,
    is_v6: bool,
}

fn cases(directory: &Path) -> Vec<Case> {
    let variants = (0..16).flat_map(|bits| CIPHERS.map(|cipher| (bits, cipher)));
    let make_case =
        |(number, (bits, (cipher, length))): (usize, (u8, (&'static str, usize)))| Case {
            directory: directory.join(number.to_string()),
            cipher,
            key: (0..length + 4).map(|index| format!("{:02x}", index * 5 + number)).collect(),
            has_esn: bits & 1 == 1,
            is_tunnel: bits & 2 == 2,
            has_udp_encap: bits & 4 == 4,
            is_v6: bits & 8 == 8,
        };
    variants.enumerate().map(make_case).collect()
}

impl Case {
    /// This host's address and the peer's.
    fn addresses(&self) -> [&'static str; 2] {
        if self.is_v6 { ["2001:db8::11", "2001:db8::12"] } else { ["192.0.2.11", "192.0.2.12"] }
    }

    fn configuration(&self) -> String {
        let [local, peer] = self.addresses();
        let mut text = format!(
            "[host]\nmemory = \"64MiB\"\n\
             [underlay]\ndevice = \"eth0\"\naddress = \"{local}\"\nio = \"af_xdp\"\n\
             [[peer]]\nname = \"b\"\naddress = \"{peer}\"\n"
        );
        for direction in ["in", "out"] {
            // Each direction has its own key, because a shared one would repeat nonces.
            text += &format!(
                "[[sa]]\npeer = \"b\"\ndirection = \"{direction}\"\nspi = \"0x1001\"\nkey_file = \"{}\"\n\
                 cipher = \"{}\"\nmode = \"{}\"\nesn = {}\nudp_encap = {}\n",
                self.key_file(direction).display(),
                self.cipher,
                if self.is_tunnel { "tunnel" } else { "transport" },
                self.has_esn,
                self.has_udp_encap
            );
        }
        text + "[[network]]\nname = \"web\"\ndriver = \"overlay\"\nvni = 4097\nencrypted = true\n\
                subnets = [\"10.0.9.0/24\"]\n\
                [[port]]\nnetwork = \"web\"\nname = \"w1\"\nkind = \"memory\"\naddress = \"10.0.9.11\"\n\
                mac = \"02:00:00:00:09:01\"\n\
                [[remote]]\nnetwork = \"web\"\npeer = \"b\"\naddress = \"10.0.9.12\"\n\
                mac = \"02:00:00:00:09:02\"\n"
    }

    fn key_file(&self, direction: &str) -> PathBuf {
        self.directory.join(format!("{direction}.sa"))
    }

    fn key(&self, direction: &str) -> String {
        if direction == "in" { self.key.clone() } else { self.key.chars().rev().collect() }
    }

    /// The parameters for scapy, which encrypts inbound packets and decrypts outbound ones.
    fn scapy_params(&self, direction: &str, file: &str, inner: &[String]) -> Value {
        let [local, peer] = self.addresses();
        json!({
            "spi": 0x1001,
            "cipher": self.cipher,
            "key": self.key(direction),
            "esn": self.has_esn,
            "tunnel": self.is_tunnel,
            "in_udp": self.has_udp_encap,
            "ends": if direction == "in" { [peer, local] } else { [local, peer] },
            "file": self.directory.join(file),
            "inner": inner,
        })
    }

    fn write_files(&self) {
        fs::create_dir(&self.directory).unwrap();
        fs::write(self.directory.join("heddle.toml"), self.configuration()).unwrap();
        for direction in ["in", "out"] {
            let file = self.key_file(direction);
            fs::write(&file, self.key(direction)).unwrap();
            fs::set_permissions(file, PermissionsExt::from_mode(0o600)).unwrap();
        }
    }

    /// Replays a capture into a port with `heddle replay`. The output captures are in `out`.
    fn replay(&self, port: &str, file: &str, out: &str) {
        let mut command = Command::new(heddle());
        command.current_dir(&self.directory);
        command.args(["replay", "--config", "heddle.toml", "--in", &format!("{port}={file}")]);
        stdout_of(command.args(["--out", out]));
    }
}

/// Runs the scapy script on all cases with the action `seal` (encrypt) or `open` (decrypt), and
/// returns its parsed output lines.
fn run_scapy(action: &str, cases: &[Value]) -> Vec<Vec<String>> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scapy/esp.py");
    // Only Debian's Python has the scapy package.
    let mut command = Command::new("/usr/bin/python3");
    let output =
        output_with_input(command.arg(script).arg(action), &serde_json::to_vec(cases).unwrap());
    assert!(output.status.success(), "scapy fails to {action}");
    let lines = output.stdout.split(|&byte| byte == b'\n').filter(|line| !line.is_empty());
    lines.map(|line| serde_json::from_slice(line).unwrap()).collect()
}

/// Ethernet frames of IPv4 datagrams between the two containers, of several lengths.
fn udp_frames([from, to]: [u8; 2]) -> Vec<Vec<u8>> {
    let make_frame = |length: usize| {
        let mac_and_ip = |host: u8| (MacAddr([2, 0, 0, 0, 9, host]), [10, 0, 9, 10 + host].into());
        udp_frame(mac_and_ip(from), mac_and_ip(to), [67, 257], &vec![0xa5; length])
    };
    [18, 19, 20, 21, 257, 1_300].map(make_frame).to_vec()
}

fn to_hex(frames: &[Vec<u8>]) -> Vec<String> {
    frames.iter().map(|frame| frame.iter().map(|octet| format!("{octet:02x}")).collect()).collect()
}

#[test]
fn esp_interoperates_with_scapy_in_both_directions() {
    let directory = tempfile::tempdir().unwrap();
    let cases = cases(directory.path());
    cases.iter().for_each(Case::write_files);

    let inbound = udp_frames([2, 1]);
    let hex_frames = to_hex(&inbound);
    let inputs = cases.iter().map(|case| case.scapy_params("in", "sealed.pcap", &hex_frames));
    run_scapy("seal", &inputs.collect::<Vec<_>>());
    for case in &cases {
        case.replay("eth0", "sealed.pcap", "opened");
        let decrypted = pcap::read(&case.directory.join("opened/w1.pcap"));
        assert_eq!(decrypted, inbound, "{}", case.configuration());
    }

    let outbound = udp_frames([1, 2]);
    for case in &cases {
        pcap::write(&case.directory.join("clear.pcap"), &outbound);
        case.replay("w1", "clear.pcap", "closed");
    }
    let outputs = cases.iter().map(|case| case.scapy_params("out", "closed/eth0.pcap", &[]));
    let decrypted = run_scapy("open", &outputs.collect::<Vec<_>>());
    assert_eq!(decrypted, vec![to_hex(&outbound); cases.len()]);
}
