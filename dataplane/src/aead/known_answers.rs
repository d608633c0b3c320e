//! Known-answer tests: one published ESP packet per cipher, which every back-end must reproduce.

use super::{Backend, Cipher, ICV_LENGTH, Key};

/// A published test vector.
pub(super) struct KnownAnswer {
    pub(super) cipher: Cipher,
    key: &'static [u8],
    salt: [u8; 4],
    iv: [u8; 8],
    aad: &'static [u8],
    text: &'static [u8],
    ciphertext: &'static [u8],
    icv: [u8; ICV_LENGTH],
}

/// Decodes a hexadecimal string at compile time.
macro_rules! hex {
    ($digits:literal) => {
        const { &bytes::<{ $digits.len() / 2 }>($digits) }
    };
}

pub(super) const VECTORS: [KnownAnswer; 3] = [
    // draft-mcgrew-gcm-test-01 section 4: an extended sequence number.
    KnownAnswer {
        cipher: Cipher::Aes128Gcm,
        key: hex!("4c80cdefbb5d10da906ac73c3613a634"),
        salt: *hex!("2e443b68"),
        iv: *hex!("4956ed7e3b244cfe"),
        aad: hex!("000043218765432100000000"),
        text: hex!(
            "45000048699a000080114db7c0a80102c0a801010a9bf15638d3010000010000\
             00000000045f736970045f756470037369700963796265726369747902646b00\
             0021000101020201"
        ),
        ciphertext: hex!(
            "fecf537e729d5b07dc30df528dd22b768d1b98736696a6fd348509fa13ceac34\
             cfa2436f14a3f3cf65925bf1f4a13c5d15b21e1884f5ff6247aeabb786b93bce\
             61bc17d768fd9732"
        ),
        icv: *hex!("459018148f6cbe722fd04796562dfdb4"),
    },
    // The same draft: a 256-bit key and a 32-bit sequence number.
    KnownAnswer {
        cipher: Cipher::Aes256Gcm,
        key: hex!("abbccddef00112233445566778899aababbccddef00112233445566778899aab"),
        salt: *hex!("11223344"),
        iv: *hex!("0102030405060708"),
        aad: hex!("4a2cbfe300000002"),
        text: hex!(
            "4500003069a6400080062690c0a801029389155e0a9e008b2dc57ee000000000\
             7002400020bf0000020405b40101040201020201"
        ),
        ciphertext: hex!(
            "ff425c9b724599df7a3bcd510194e00d6a78107f1b0b1cbf06efae9d65a5d763\
             748a637985771d347f0545659f14e99def842d8e"
        ),
        icv: *hex!("b335f4eecfdbf831824b4c4915956c96"),
    },
    // RFC 7634 appendix A.
    KnownAnswer {
        cipher: Cipher::ChaCha20Poly1305,
        key: hex!("808182838485868788898a8b8c8d8e8f909192939495969798999a9b9c9d9e9f"),
        salt: *hex!("a0a1a2a3"),
        iv: *hex!("1011121314151617"),
        aad: hex!("0102030400000005"),
        text: hex!(
            "45000054a6f200004001e778c6336405c000020508005b7a3a080000553bec10\
             0007362708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f20212223\
             2425262728292a2b2c2d2e2f303132333435363701020204"
        ),
        ciphertext: hex!(
            "24039428b97f417e3c13753a4f05087b67c352e6a7fab1b982d466ef407ae5c6\
             14ee8099d52844eb61aa95dfab4c02f72aa71e7c4c4f64c9befe2facc638e8f3\
             cbec163fac469b502773f6fb94e664da9165b82829f641e0"
        ),
        icv: *hex!("76aaa8266b7fb0f7b11b369907e1ad43"),
    },
];

impl KnownAnswer {
    /// Whether a back-end encrypts and decrypts the packet as published.
    pub(super) fn passes(&self, backend: Backend) -> bool {
        let Ok(key) = Key::by(backend, self.cipher, self.key, self.salt) else { return false };
        let mut text = self.text.to_vec();
        let icv = key.seal(self.iv, self.aad, &mut text);
        let is_encrypted = (&text[..], icv) == (self.ciphertext, self.icv);
        let result = key.open(self.iv, self.aad, &mut text, &self.icv);
        is_encrypted && result.is_ok() && text == self.text
    }
}

const fn bytes<const N: usize>(digits: &str) -> [u8; N] {
    let (digits, mut bytes, mut index) = (digits.as_bytes(), [0; N], 0);
    while index < N {
        bytes[index] = hex_digit(digits[2 * index]) << 4 | hex_digit(digits[2 * index + 1]);
        index += 1;
    }
    bytes
}

const fn hex_digit(digit: u8) -> u8 {
    match digit {
        b'0'..=b'9' => digit - b'0',
        b'a'..=b'f' => digit - b'a' + 10,
        _ => panic!("digits are 0 to 9 and a to f"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_icv_or_ciphertext_fails_the_self_test() {
        for packet in VECTORS {
            let wrong_icv = KnownAnswer { icv: [0; ICV_LENGTH], ..packet };
            let wrong_text = KnownAnswer { ciphertext: packet.text, ..packet };
            assert!(!wrong_icv.passes(Backend::AwsLc) && !wrong_text.passes(Backend::AwsLc));
        }
    }
}
