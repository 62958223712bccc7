apiVersion: v2
name: tidemark
description: One region of Tidemark, a replicated wide-column time-series store
type: application
version: 0.4.0-dev
appVersion: "0.4.0-dev"
# For minDomains in the zone spread.
kubeVersion: ">=1.27.0-0"
