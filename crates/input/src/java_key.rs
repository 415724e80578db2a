//! Private keys that Java's `keytool` wrote.

use memchr::memmem;

/// The DER of the object identifiers of P-256 and P-384, each with the size of its private keys.
const CURVES: [(&[u8], u8); 2] = [
    (b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07", 32),
    (b"\x06\x05\x2b\x81\x04\x00\x22", 48),
];

/// Returns an ECDSA key in SEC1 DER with the public key of `certificate`, if `key` (PKCS #8 or SEC1
/// DER) has none. Java's `keytool` omits it, and `ring` requires it and checks that it matches.
#[must_use]
pub fn with_public_key(key: &[u8], certificate: &[u8]) -> Option<Vec<u8>> {
    let after = |der: &[u8], prefix: &[u8]| Some(memmem::find(der, prefix)? + prefix.len());
    CURVES.into_iter().find_map(|(curve, bytes)| {
        let (version, point_bytes) = ([0x02, 1, 1, 0x04, bytes], 2 * bytes + 1);
        let (secret, rest) = key[after(key, &version)?..].split_at_checked(bytes.into())?;
        let bit_string = [0x03, point_bytes + 1, 0];
        let point = &certificate[after(certificate, &[curve, &bit_string].concat())?..];
        let point = point
            .get(..point_bytes.into())
            .filter(|point| rest.len() < point.len())?;
        let fields = [
            &version,
            secret,
            &[0xa1, point_bytes + 3],
            &bit_string,
            point,
        ]
        .concat();
        let length = u8::try_from(fields.len()).ok()?;
        let header: &[u8] = if length < 0x80 {
            &[0x30]
        } else {
            &[0x30, 0x81]
        };
        Some([header, &[length], &fields].concat())
    })
}
