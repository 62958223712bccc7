"""Stands in for the machines of a cluster and for its cloud: kubelets, disks, load balancers and the network plugin.

Usage: kubelet.py CLUSTER NUMBER, in the cluster's directory and network namespace.
"""

import itertools
import subprocess
import sys
import time
from pathlib import Path

from api import api
from pod import Pod

CLUSTER, NUMBER = sys.argv[1:]
HOST = f"172.30.{NUMBER}.2"
ZONE = "topology.kubernetes.io/zone"


def create_machines():
    for zone, letter in itertools.product("123", "abc"):
        name = f"vm-{zone}{letter}"
        labels = {ZONE: f"{CLUSTER}-{zone}", "kubernetes.io/hostname": name}
        status = {
            "capacity": {"cpu": "8", "memory": "32Gi", "pods": "30"},
            "addresses": [{"type": "InternalIP", "address": address} for address in (HOST, "fd30::2")],
            "conditions": [{"type": "Ready", "status": "True"}],
        }
        api("nodes", "POST", {"metadata": {"name": name, "labels": labels}, "status": status})
        api(f"nodes/{name}", "PATCH", {"spec": {"taints": None}})
    # AKS gives the machines of a pool without zones the zone 0. It must not keep the others from a second pod.
    labels = {ZONE: "0", "kubernetes.io/hostname": "system"}
    api("nodes", "POST", {"metadata": {"name": "system", "labels": labels}})
    api("nodes/system", "PATCH", {"spec": {"taints": [{"key": "CriticalAddonsOnly", "effect": "NoSchedule"}]}})
    storage_class = {
        "metadata": {"name": "disk", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "example.com/disk",
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": True,
    }
    api("/apis/storage.k8s.io/v1/storageclasses", "POST", storage_class)


def provide_disks():
    """A disk is a directory, so its size is only a number."""
    for claim in api("persistentvolumeclaims")["items"]:
        meta, size = claim["metadata"], claim["spec"]["resources"]["requests"]
        machine = meta.get("annotations", {}).get("volume.kubernetes.io/selected-node")
        disk = Path("disks", f"pv-{meta['uid']}").absolute()
        if machine and not disk.exists():
            (disk / "lost+found").mkdir(0o700, parents=True)
            zone = {"key": ZONE, "operator": "In", "values": [f"{CLUSTER}-{machine[3]}"]}
            spec = {
                "capacity": size,
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": claim["spec"]["storageClassName"],
                "local": {"path": str(disk)},
                "claimRef": {key: meta[key] for key in ("name", "namespace", "uid")},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [zone]}]}},
            }
            api("persistentvolumes", "POST", {"metadata": {"name": disk.name}, "spec": spec})
        elif claim["status"].get("capacity", size) != size:
            api(f"persistentvolumes/{disk.name}", "PATCH", {"spec": {"capacity": size}})
            path = "namespaces/{namespace}/persistentvolumeclaims/{name}/status".format(**meta)
            api(path, "PATCH", {"status": {"capacity": size}})


def provide_balancers(numbers):
    """A balancer is an address that is routed to kube-proxy, which also checks the source ranges."""
    for service in api("services")["items"]:
        if service["spec"]["type"] == "LoadBalancer" and not service["status"]["loadBalancer"]:
            status = {"loadBalancer": {"ingress": [{"ip": f"10.200.{NUMBER}.{next(numbers)}"}]}}
            path = "namespaces/{namespace}/services/{name}/status".format(**service["metadata"])
            api(path, "PATCH", {"status": status})


def select(pods, namespace, peer):
    """The interfaces of the pods that a peer of a NetworkPolicy means. Only matchLabels is understood."""
    namespace = peer.get("namespaceSelector", {}).get("matchLabels", {}).get("kubernetes.io/metadata.name", namespace)
    labels = peer.get("podSelector", {}).get("matchLabels", {}).items()
    neighbours = [pod for pod in pods if pod.meta["namespace"] == namespace]
    return [pod.interface for pod in neighbours if labels <= pod.meta.get("labels", {}).items()]


def firewall(pods):
    """The ingress rules of all NetworkPolicies, for nftables."""
    accepts, drops = [], []
    for policy in api("/apis/networking.k8s.io/v1/networkpolicies")["items"]:
        namespace = policy["metadata"]["namespace"]
        for target in select(pods, namespace, policy["spec"]):
            drops.append(f"oifname {target} drop")
            for rule in policy["spec"].get("ingress", []):
                ports = ", ".join(str(port["port"]) for port in rule["ports"])
                sources = [f"iifname {name}" for peer in rule.get("from", []) for name in select(pods, namespace, peer)]
                for source in sources if "from" in rule else [""]:
                    accepts.append(f"oifname {target} {source} tcp dport {{ {ports} }} accept")
    rules = "\n".join(["type filter hook forward priority 0", "ct state established,related accept", *accepts, *drops])
    return f"table inet pods\ndelete table inet pods\ntable inet pods {{\nchain forward {{\n{rules}\n}}\n}}\n"


def main():
    create_machines()
    pods, pod_numbers, balancer_numbers, applied = {}, itertools.count(2), itertools.count(1), None
    while True:
        provide_disks()
        provide_balancers(balancer_numbers)
        scheduled = {pod["metadata"]["uid"]: pod for pod in api("pods")["items"] if "nodeName" in pod["spec"]}
        for uid in pods.keys() - scheduled.keys():
            pods.pop(uid).is_gone = True
        for uid, pod in scheduled.items():
            if uid not in pods:
                pods[uid] = Pod(pod, CLUSTER, HOST, next(pod_numbers))
            pods[uid].meta = pod["metadata"]
        rules = firewall(pods.values())
        if rules != applied:
            subprocess.run(["nft", "--file", "-"], input=rules, text=True, check=True)
            applied = rules
        for pod in pods.values():
            if pod.ident is None:
                pod.start()
        time.sleep(1)


if __name__ == "__main__":
    main()
