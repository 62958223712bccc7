apiVersion: v2
name: tidemark
description: One region of Tidemark, a replicated wide-column time-series store
type: application
version: 0.3.0
appVersion: "0.3.0"
# For minDomains in the zone spread.
kubeVersion: ">=1.27.0-0"
