//! Certificate authorities and certificates of a planned cluster, and the names in a peer's certificate.
//!
//! A peer certificate contains exactly one URI, `unibus://<cluster id>/node/<id>`, which both sides of a peer
//! connection compare with the expected one, and one DNS name made of the same two ids, so that the standard verifier
//! already refuses another node.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType, date_time_ymd,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use unibus_proto::id::{ClusterId, NodeId};
use x509_parser::extensions::GeneralName;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Validity period of a certificate authority: ten years, so that it outlives the cluster's hosts.
const AUTHORITY_LIFETIME: Duration = DAY.saturating_mul(3650);
/// Validity period of a node's certificate: two years. Operators renew certificates while the nodes run, and `/metrics`
/// shows when they expire.
const LEAF_LIFETIME: Duration = DAY.saturating_mul(730);
/// A certificate is valid from this long before its issue, so that hosts whose clocks are behind accept it.
const BACKDATE_MARGIN: Duration = Duration::from_secs(3600);

/// An error in creating or parsing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum CertError {
    /// The certificate could not be generated.
    #[error("certificate for {what}: {cause}")]
    Make {
        /// The subject of the certificate.
        what: String,
        /// The error from the certificate library `rcgen`.
        cause: rcgen::Error,
    },
    /// The certificate does not belong to the expected certificate authority.
    #[error("authority certificate: found {found}, expected {expected}")]
    NotTheAuthority {
        /// The name of the expected certificate authority.
        expected: String,
        /// Description of the certificate found.
        found: String,
    },
    /// The certificate does not name a node of the cluster.
    #[error(
        "peer certificate: {found}, expected exactly one URI of the form unibus://<cluster id>/node/<id> among its \
         subject alternative names; use the peer.crt that `unibus-node plan` created for the node"
    )]
    NotAPeer {
        /// Description of the names that the certificate has instead.
        found: String,
    },
}

/// A certificate with its key, both in PEM.
pub struct Issued {
    /// The certificate in PEM.
    pub cert_pem: String,
    /// The private key (PKCS #8).
    pub key_pem: zeroize::Zeroizing<String>,
}

/// The period for which a certificate is valid; tests make expired ones.
#[derive(Clone, Copy, Debug)]
pub struct Validity {
    /// Start of the period.
    pub not_before: SystemTime,
    /// End of the period.
    pub not_after: SystemTime,
}

impl Validity {
    /// Returns the default validity period for a leaf certificate that is issued at `now`.
    pub fn leaf(now: SystemTime) -> Self {
        Self { not_before: now - BACKDATE_MARGIN, not_after: now + LEAF_LIFETIME }
    }

    fn for_authority(now: SystemTime) -> Self {
        Self { not_before: now - BACKDATE_MARGIN, not_after: now + AUTHORITY_LIFETIME }
    }

    fn write_to_params(self, params: &mut CertificateParams) {
        let epoch = date_time_ymd(1970, 1, 1);
        let since = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        params.not_before = epoch + since(self.not_before);
        params.not_after = epoch + since(self.not_after);
    }
}

/// A certificate authority of one cluster, for one purpose.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    cert_pem: String,
    /// The PEM certificates of all authorities that are trusted for the same kind of port (peer or client) as this one.
    trusted_pem: String,
}

impl Authority {
    /// Creates a self-signed certificate authority. `purpose` ("peer" or "client") becomes part of its name.
    pub fn mint(cluster: ClusterId, purpose: &str, now: SystemTime) -> Result<Self, CertError> {
        Self::mint_marked(cluster, purpose, now, &[])
    }

    /// Creates a self-signed certificate authority like [`mint`](Self::mint). If `restores` has any ids of cluster
    /// restores, the certificate lists them in a [URI](unibus_proto::restore::mark) among its subject alternative
    /// names.
    #[doc(hidden)]
    pub fn mint_marked(
        cluster: ClusterId,
        purpose: &str,
        now: SystemTime,
        restores: &[u64],
    ) -> Result<Self, CertError> {
        let mut params = Self::authority_params(cluster, purpose);
        Validity::for_authority(now).write_to_params(&mut params);
        let make = || {
            if !restores.is_empty() {
                params.subject_alt_names = vec![SanType::URI(unibus_proto::restore::mark(restores).try_into()?)];
            }
            let key = KeyPair::generate()?;
            let cert_pem = params.self_signed(&key)?.pem();
            Ok(Self { issuer: Issuer::new(params, key), trusted_pem: cert_pem.clone(), cert_pem })
        };
        make().map_err(|cause| CertError::Make { what: Self::name(cluster, purpose), cause })
    }

    /// Loads an authority from the output of [`issued`](Self::issued); it must be of the same cluster and purpose.
    pub fn from_pem(cluster: ClusterId, purpose: &str, cert_pem: String, key_pem: &str) -> Result<Self, CertError> {
        let name = Self::name(cluster, purpose);
        let wrong = |found: &str| CertError::NotTheAuthority { expected: name.clone(), found: found.into() };
        let key = KeyPair::from_pem(key_pem).map_err(|cause| CertError::Make { what: name.clone(), cause })?;
        let cert = CertificateDer::from_pem_slice(cert_pem.as_bytes()).map_err(|_| wrong("no certificate in PEM"))?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&cert).map_err(|_| wrong("it cannot be parsed"))?;
        let subject = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        if subject != Some(name.as_str()) {
            return Err(wrong(subject.unwrap_or("no name")));
        }
        if parsed.public_key().raw != key.subject_public_key_info() {
            return Err(wrong("a certificate that belongs to a different key"));
        }
        Ok(Self {
            issuer: Issuer::new(Self::authority_params(cluster, purpose), key),
            trusted_pem: cert_pem.clone(),
            cert_pem,
        })
    }

    fn name(cluster: ClusterId, purpose: &str) -> String {
        format!("unibus {purpose} CA {cluster}")
    }

    fn authority_params(cluster: ClusterId, purpose: &str) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(&Self::name(cluster, purpose));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
    }

    /// Sets the certificates of the trusted authorities. While one authority replaces another, `pem` contains both.
    #[must_use]
    pub fn trusted_with(self, pem: String) -> Self {
        Self { trusted_pem: pem, ..self }
    }

    /// Returns the PEM certificates of all authorities that are trusted for the same kind of port as this one.
    pub fn trusted_pem(&self) -> &str {
        &self.trusted_pem
    }

    /// Returns the ids of the cluster restores that are recorded in the authority's certificate.
    #[doc(hidden)]
    pub fn restores(&self) -> Vec<u64> {
        let certificate = CertificateDer::from_pem_slice(self.cert_pem.as_bytes());
        certificate.map(|certificate| unibus_proto::restore::marked_in(&certificate)).unwrap_or_default()
    }

    /// Returns the authority's own certificate and private key in PEM, for storing them.
    pub fn issued(&self) -> Issued {
        Issued { cert_pem: self.cert_pem.clone(), key_pem: self.issuer.key().serialize_pem().into() }
    }

    /// Signs the notice of a cluster restore with the authority's key. Returns `None` if the key is not a P-256 key,
    /// the type that [`mint`](Self::mint) generates.
    pub fn sign(&self, notice: &[u8]) -> Option<Vec<u8>> {
        unibus_proto::restore::sign(self.issuer.key().serialized_der(), notice)
    }

    /// Issues a certificate for a node's peer port, with a new key.
    pub fn issue_peer(&self, cluster: ClusterId, node: NodeId, validity: Validity) -> Result<Issued, CertError> {
        let key = new_key()?;
        let cert_pem = self.certify_peer(cluster, node, validity, &key)?;
        Ok(Issued { cert_pem, key_pem: key.serialize_pem().into() })
    }

    /// Issues a certificate, in PEM, for the key of a node's peer port. It is valid for both TLS client and server
    /// authentication.
    pub fn certify_peer(
        &self,
        cluster: ClusterId,
        node: NodeId,
        validity: Validity,
        key: &impl PublicKeyData,
    ) -> Result<String, CertError> {
        let dns = peer_server_name(cluster, node).try_into().map(SanType::DnsName);
        let uri = peer_uri(cluster, node).try_into().map(SanType::URI);
        let usages = [ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        self.issue_leaf_certificate(
            &format!("node {node} of {cluster}"),
            [dns, uri].into_iter().collect(),
            &usages,
            validity,
            key,
        )
    }

    /// Issues a certificate for a server that is reached under `names`, with a new key.
    pub fn issue_server(&self, names: &[String], validity: Validity) -> Result<Issued, CertError> {
        let key = new_key()?;
        let cert_pem = self.certify_server(names, validity, &key)?;
        Ok(Issued { cert_pem, key_pem: key.serialize_pem().into() })
    }

    /// Issues a certificate, in PEM, for the key of a server that is reached under `names` (DNS names or IP
    /// addresses).
    pub fn certify_server(
        &self,
        names: &[String],
        validity: Validity,
        key: &impl PublicKeyData,
    ) -> Result<String, CertError> {
        let san = names.iter().map(|name| match name.parse::<IpAddr>() {
            Ok(address) => Ok(SanType::IpAddress(address)),
            Err(_) => name.as_str().try_into().map(SanType::DnsName),
        });
        let what = names.first().map_or("server", String::as_str);
        self.issue_leaf_certificate(what, san.collect(), &[ExtendedKeyUsagePurpose::ServerAuth], validity, key)
    }

    fn issue_leaf_certificate(
        &self,
        what: &str,
        names: Result<Vec<SanType>, rcgen::Error>,
        usages: &[ExtendedKeyUsagePurpose],
        validity: Validity,
        key: &impl PublicKeyData,
    ) -> Result<String, CertError> {
        let make = || {
            let mut params = CertificateParams::default();
            params.distinguished_name = common_name(what);
            params.subject_alt_names = names?;
            params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
            params.extended_key_usages = usages.to_vec();
            params.use_authority_key_identifier_extension = true;
            validity.write_to_params(&mut params);
            Ok(params.signed_by(key, &self.issuer)?.pem())
        };
        make().map_err(|cause| CertError::Make { what: what.into(), cause })
    }
}

/// Generates a key pair for a certificate.
pub fn new_key() -> Result<KeyPair, CertError> {
    KeyPair::generate().map_err(|cause| CertError::Make { what: "a new key".into(), cause })
}

fn common_name(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

/// The node that a peer certificate identifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerName {
    /// The id of the node's cluster.
    pub cluster: ClusterId,
    /// The id of the node.
    pub node: NodeId,
}

/// The URI in a node's peer certificate.
pub fn peer_uri(cluster: ClusterId, node: NodeId) -> String {
    format!("unibus://{cluster}/node/{node}")
}

/// The DNS name in a node's peer certificate, and the server name that its peers ask for.
pub fn peer_server_name(cluster: ClusterId, node: NodeId) -> String {
    format!("node-{node}.{cluster}.unibus")
}

/// Returns the node that a peer certificate identifies. Fails unless it has exactly one well-formed URI.
pub fn peer_name(certificate: &CertificateDer<'_>) -> Result<PeerName, CertError> {
    let not_a_peer = |found: &str| CertError::NotAPeer { found: found.into() };
    let (_, parsed) =
        x509_parser::parse_x509_certificate(certificate).map_err(|_| not_a_peer("it cannot be parsed"))?;
    let names = parsed.subject_alternative_name().map_err(|_| not_a_peer("its names cannot be parsed"))?;
    let names = names.ok_or_else(|| not_a_peer("no alternative names"))?;
    let mut uris = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => Some(*uri),
        _ => None,
    });
    let uri = uris.next().ok_or_else(|| not_a_peer("no URI"))?;
    if uris.next().is_some() {
        return Err(not_a_peer("several URIs"));
    }
    parse_peer_uri(uri).ok_or_else(|| not_a_peer(&format!("URI {uri:?}")))
}

fn parse_peer_uri(uri: &str) -> Option<PeerName> {
    let (cluster, node) = uri.strip_prefix("unibus://")?.split_once("/node/")?;
    let name = PeerName { cluster: cluster.parse().ok()?, node: NodeId(node.parse().ok()?) };
    // Only the form that `peer_uri` writes: no upper case, no leading zeros, no plus sign, no node 0.
    (name.node.0 > 0 && uri == peer_uri(name.cluster, name.node)).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId([0xab; 16]);

    #[test]
    fn a_peer_certificate_names_its_node() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let authority = Authority::mint(CLUSTER, "peer", now).expect("minted");
        let issued = authority.issue_peer(CLUSTER, NodeId(7), Validity::leaf(now)).expect("issued");
        let cert = CertificateDer::from_pem_slice(issued.cert_pem.as_bytes()).expect("PEM");
        assert_eq!(peer_name(&cert).expect("a peer"), PeerName { cluster: CLUSTER, node: NodeId(7) });
        let server = authority.issue_server(&["localhost".into(), "127.0.0.1".into()], Validity::leaf(now));
        let cert = CertificateDer::from_pem_slice(server.expect("issued").cert_pem.as_bytes()).expect("PEM");
        assert!(peer_name(&cert).expect_err("no URI").to_string().contains("no URI"));
    }

    #[test]
    fn an_authority_that_was_read_again_issues_as_before() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let minted = Authority::mint(CLUSTER, "peer", now).expect("minted");
        let Issued { cert_pem, key_pem } = minted.issued();
        let read = Authority::from_pem(CLUSTER, "peer", cert_pem.clone(), &key_pem).expect("read");
        let issued = read.issue_peer(CLUSTER, NodeId(7), Validity::leaf(now)).expect("issued");
        let (leaf, ca) = [&issued.cert_pem, &cert_pem].map(|pem| CertificateDer::from_pem_slice(pem.as_bytes())).into();
        let (leaf, ca) = (leaf.expect("PEM"), ca.expect("PEM"));
        let (_, leaf) = x509_parser::parse_x509_certificate(&leaf).expect("parsed");
        let (_, ca) = x509_parser::parse_x509_certificate(&ca).expect("parsed");
        assert_eq!(leaf.issuer(), ca.subject());
        let other = Authority::mint(CLUSTER, "peer", now).expect("minted").issued();
        assert!(Authority::from_pem(CLUSTER, "peer", other.cert_pem, &key_pem).is_err(), "another key");
        assert!(Authority::from_pem(CLUSTER, "client", cert_pem, &key_pem).is_err(), "another purpose");
    }

    #[test]
    fn only_the_written_form_of_the_uri_is_read() {
        let good = peer_uri(CLUSTER, NodeId(12));
        assert_eq!(parse_peer_uri(&good), Some(PeerName { cluster: CLUSTER, node: NodeId(12) }));
        for bad in [
            good.to_uppercase(),
            good.replace("/12", "/012"),
            good.replace("/12", "/+12"),
            good.replace("/12", "/0"),
            good.replace("/12", ""),
            format!("{good}/"),
            format!("{good}\0"),
            good.replace("unibus:", "spiffe:"),
        ] {
            assert_eq!(parse_peer_uri(&bad), None, "{bad}");
        }
    }
}
