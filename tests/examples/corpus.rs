//! Writes the seed inputs of the fuzz targets, which are the same on each run. Run
//! `cargo run -p tests --example corpus` in the workspace's root.

use std::fs;
use std::path::Path;

use tests::hostile::{Generator, Random};
use tests::virtio::seeded_script;

/// The number of seed inputs for the fuzz target `frame`. Each has one to seven frames.
const FRAME_SEEDS: usize = 24;

/// The size limit of a seed frame, which keeps the fuzz inputs small.
const MAX_FRAME_LEN: usize = 400;

/// TOML fragments, valid and invalid, from which the seed configurations are assembled.
const CONFIG_PARTS: &[&str] = &[
    "[host]\nname = \"host-a\"\nworkers = [2, 3]\nmemory = \"256MiB\"\n",
    "[host]\nworkers = \"auto\"\nstate = \"/tmp/a\"\napi = \"/tmp/a.sock\"\n",
    "[host]\nworker = 1\nmemory = \"1 parsec\"\n",
    "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\", \"fd00:9::/64\"]\n\
     gateway = \"10.0.9.254\"\ngateway6 = \"fd00:9::ff\"\nip_range = [\"10.0.9.64/26\"]\n\
     reserved = { router = \"10.0.9.9\" }\ninternal = true\nisolated = true\n",
    "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nmtu = 9000\nageing = \"2m\"\nmac_limit = 7\n\
     anti_spoof = false\n",
    "[[network]]\nname = \"web\"\ndriver = \"overlay\"\nsubnets = [\"10.0.9.1/24\", \"10.0.9.0/33\"]\n",
    "[[network]]\nname = \"small\"\ndriver = \"bridge\"\nsubnets = [\"10.0.8.0/30\", \"::/0\"]\n",
    "[[port]]\nnetwork = \"web\"\nname = \"web-1\"\nkind = \"tap\"\nnetns = \"web-1\"\n\
     device = \"eth0\"\naddress = [\"10.0.9.65/24\", \"fd00:9::65\"]\nmac = \"02:42:0a:00:09:41\"\n\
     aliases = [\"db\"]\nlimits = { storm = \"1000pps\" }\n",
    "[[port]]\nnetwork = \"web\"\nname = \"web-2\"\nkind = \"memory\"\n",
    "[[port]]\nnetwork = \"small\"\nname = \"s-1\"\nkind = \"pcap\"\naddress = [\"10.0.8.3\"]\n",
    "[[port]]\nnetwork = \"none\"\nname = \"../x\"\nkind = \"veth\"\nmac = \"ff:ff\"\n",
    "[[network]]\nname = \"web\"\ndriver = \"vlan\"\nparent = \"eth1\"\nvlan = 10\nio = \"af_xdp\"\n\
     subnets = [\"10.0.9.0/24\", \"fd00:9::/64\"]\nip_range = \"10.0.9.64/28\"\n\
     reserved = { router = \"10.0.9.1\", router6 = \"fd00:9::1\" }\n",
    "[[network]]\nname = \"all\"\ndriver = \"vlan\"\nparent = \"eth1\"\ntrunk = [10, 20]\nnative = 1\n",
    "[[network]]\nname = \"house\"\ndriver = \"bridge\"\nparent = \"eth1\"\nmtu = 9000\n",
    "[[port]]\nnetwork = \"all\"\nname = \"vm\"\nkind = \"veth\"\nnetns = \"vm\"\nio = \"af_packet\"\n",
    "[[port]]\nnetwork = \"house\"\nname = \"r\"\nkind = \"device\"\ndevice = \"r0\"\n",
    "[[network]]\nname = \"one\"\ndriver = \"vlan\"\nparent = \"eth1\"\nvlan = 1\nio = \"af_packet\"\n",
    "[[network]]\nname = \"x\"\ndriver = \"vlan\"\nvlan = 4095\ntrunk = []\nnative = 0\n",
    "[underlay]\ndevice = \"eth0\"\naddress = \"192.0.2.11\"\nadvertise = \"198.51.100.7\"\n\
     io = \"udp\"\nvxlan_port = 8472\nmtu = 1400\nudp_checksum = true\n\
     [[peer]]\nname = \"b\"\naddress = \"192.0.2.12\"\n",
    "[underlay]\ndevice = \"eth0\"\n[[peer]]\nname = \"b\"\naddress = \"2001:db8::12\"\n\
     fingerprint = \"sha256:00\"\n",
    "[[network]]\nname = \"web\"\ndriver = \"overlay\"\nsubnets = [\"10.0.9.0/24\", \"fd00:9::/64\"]\n\
     vni = 5000\nunknown_neighbor = \"drop\"\nencrypted = false\nmtu = 1350\n",
    "[[remote]]\nnetwork = \"web\"\npeer = \"b\"\nname = \"web-9\"\naddress = [\"10.0.9.70/24\", \"fd00:9::70\"]\n\
     mac = \"02:42:0a:00:09:46\"\n",
    "[[remote]]\nnetwork = \"web\"\npeer = \"b\"\naddress = \"10.0.9.71\"\n",
    "[[port]\nname = '''\n\u{1b}[31m\u{e9}\n''' = 1e999\n",
];

fn main() -> std::io::Result<()> {
    write_frame_seeds(Path::new("fuzz/corpus/frame"))?;
    write_ring_seeds(Path::new("fuzz/corpus/rings"))?;
    write_config_seeds(Path::new("fuzz/corpus/config"))
}

fn write_ring_seeds(directory: &Path) -> std::io::Result<()> {
    fs::create_dir_all(directory)?;
    let mut random = Random::new(257);
    (0..8).try_for_each(|number| {
        let script = seeded_script(&mut random, 60 + number);
        fs::write(directory.join(format!("generated-{number:02}")), script)
    })
}

fn write_frame_seeds(directory: &Path) -> std::io::Result<()> {
    fs::create_dir_all(directory)?;
    let mut generator = Generator::new(257);
    for number in 0..FRAME_SEEDS {
        let mut script = Vec::new();
        let mut input_count = 0;
        while input_count <= number % 7 {
            let input = generator.next_frame();
            if input.frame.len() <= MAX_FRAME_LEN {
                input.write_to(&mut script);
                input_count += 1;
            }
        }
        fs::write(directory.join(format!("generated-{number:02}")), script)?;
    }
    Ok(())
}

/// Writes each configuration fragment as a seed input: alone, and joined with the four fragments
/// that follow it.
fn write_config_seeds(directory: &Path) -> std::io::Result<()> {
    fs::create_dir_all(directory)?;
    for first in 0..CONFIG_PARTS.len() {
        for count in [1, 5] {
            let parts = CONFIG_PARTS.iter().cycle().skip(first).take(count);
            let toml = parts.copied().collect::<String>();
            fs::write(directory.join(format!("generated-{first:02}-{count}")), toml)?;
        }
    }
    Ok(())
}
