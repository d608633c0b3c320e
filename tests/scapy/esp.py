"""Scapy's side of the ESP interoperability test: `seal` encrypts packets into captures, `open` decrypts them.

The cases are JSON on standard input, each with the keys `spi`, `cipher`, `key` (hex, the salt at its end),
`esn`, `tunnel`, `in_udp`, `ends` (the sender's address and the receiver's) and `file`, a capture. `open` prints
for each case a line of JSON with the payloads after the VXLAN headers, in hex; `seal` takes them from `inner`.
"""

import json
import sys

from scapy.all import ESP, IP, UDP, Ether, IPv6, Raw, SecurityAssociation, rdpcap, wrpcap

VXLAN = bytes.fromhex("0800000000100100")
CIPHERS = {"aes-128-gcm": "AES-GCM", "aes-256-gcm": "AES-GCM", "chacha20-poly1305": "CHACHA20-POLY1305"}


def header(case):
    source, destination = case["ends"]
    return (IPv6 if ":" in source else IP)(src=source, dst=destination)


def association(case):
    return SecurityAssociation(
        ESP,
        spi=case["spi"],
        crypt_algo=CIPHERS[case["cipher"]],
        crypt_key=bytes.fromhex(case["key"]),
        esn_en=case["esn"],
        tunnel_header=header(case) if case["tunnel"] else None,
        nat_t_header=UDP(sport=4500, dport=4500) if case["in_udp"] else None,
    )


def seal(case):
    sa = association(case)
    frames = []
    for inner in case["inner"]:
        clear = header(case) / UDP(sport=50000, dport=4789) / Raw(VXLAN + bytes.fromhex(inner))
        sealed = sa.encrypt(type(clear)(bytes(clear)))
        if case["in_udp"]:
            # Scapy 2.5 sets the UDP length to that of the header alone.
            sealed[UDP].len = len(sealed[UDP])
        frames.append(Ether(src="02:00:00:00:00:02", dst="02:00:00:00:00:01") / sealed)
    wrpcap(case["file"], frames)


def open_all(case):
    sa = association(case)
    opened = []
    for frame in rdpcap(case["file"]):
        packet = sa.decrypt(frame.payload)
        payload = bytes(packet.getlayer(UDP, dport=4789).payload)
        assert payload.startswith(VXLAN), payload.hex()
        opened.append(payload[len(VXLAN) :].hex())
    return opened


def main():
    cases = json.load(sys.stdin)
    for case in cases:
        if sys.argv[1] == "seal":
            seal(case)
        else:
            print(json.dumps(open_all(case)))


main()
