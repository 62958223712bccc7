# Added to the README's values, because both clusters share the cores of one machine.
settings:
  consensus: {heartbeat_interval: 600ms, election_timeout_min: 2s, election_timeout_max: 3s}
nodes:
  resources: {requests: {cpu: "2", memory: 4Gi}, limits: {memory: 4Gi}}
