//! How requests are encoded in the Raft log and between hosts.
//!
//! Protocol 1 had no catalog, and its requests could not gain a variant. So a change of the catalog
//! is the JSON text in a request to create the network `/catalog`, which is no valid name.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::ipam::allocator::AllocRequest;
use crate::ipam::catalog::MAX_CHANGE_BYTES;

const ENVELOPE_NAME: &str = "/catalog";

impl Serialize for AllocRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self::Catalog(change) = self else { return Self::serialize(self, serializer) };
        let settings = serde_json::to_string(change).map_err(serde::ser::Error::custom)?;
        let name = ENVELOPE_NAME.to_owned();
        Self::serialize(
            &Self::CreateNetwork { name, subnets: None, vni: None, settings },
            serializer,
        )
    }
}

impl<'de> Deserialize<'de> for AllocRequest {
    /// An envelope without a valid change stays as it is, and is refused for its name.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let request = Self::deserialize(deserializer)?;
        match &request {
            Self::CreateNetwork { name, subnets: None, settings, .. }
                if name == ENVELOPE_NAME && settings.len() <= MAX_CHANGE_BYTES =>
            {
                Ok(serde_json::from_str(settings).map_or(request, Self::Catalog))
            }
            _ => Ok(request),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::ipam::catalog::CatalogChange;

    #[test]
    fn catalog_change_keeps_the_envelope_of_protocol_2() {
        let settings = r#"{"RemoveService":{"name":"web","expected":67}}"#;
        let envelope = |settings| json!({ "CreateNetwork": { "name": "/catalog", "subnets": null, "vni": null, "settings": settings } });
        let request = AllocRequest::Catalog(CatalogChange::RemoveService {
            name: "web".into(),
            expected: 67,
        });
        assert_eq!(json!(request), envelope(settings));
        assert_eq!(serde_json::from_value(envelope(settings)).ok(), Some(request));
        assert!(!serde_json::from_value::<AllocRequest>(envelope("{}")).unwrap().is_bounded());
    }
}
