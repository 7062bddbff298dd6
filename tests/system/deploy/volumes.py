"""A provisioner of local volumes for the nodes of node.py. Like a CSI driver, it creates, grows and deletes them.

A volume is a directory on its node, and its size is not enforced.
"""

import shutil

PROVISIONER = "tailwater.test/local"
STORAGE_CLASS = {
    "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": PROVISIONER,
    "volumeBindingMode": "WaitForFirstConsumer",
    "allowVolumeExpansion": True,
}
VOLUMES = "/api/v1/persistentvolumes"


class Provisioner:
    def __init__(self, api, nodes):
        """`nodes` has the running nodes by name."""
        self.api, self.nodes = api, nodes
        api.create("/apis/storage.k8s.io/v1/storageclasses", STORAGE_CLASS)

    def sync(self):
        volumes = {volume["metadata"]["name"]: volume for volume in self.api.get(VOLUMES)["items"]}
        for claim in self.api.get("/api/v1/persistentvolumeclaims")["items"]:
            name = f"pvc-{claim['metadata']['uid']}"
            if name not in volumes:
                self.provision(name, claim)
            elif claim["status"]["phase"] == "Bound":
                self.grow(name, claim)

        for name, volume in volumes.items():
            is_released = volume["status"].get("phase") == "Released"
            if is_released and volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete":
                shutil.rmtree(volume["spec"]["local"]["path"], ignore_errors=True)
                self.api.request("DELETE", f"{VOLUMES}/{name}")

    def provision(self, name, claim):
        """Creates a claim's volume, once the scheduler has selected a node for its pod."""
        metadata = claim["metadata"]
        node = self.nodes.get(metadata.get("annotations", {}).get("volume.kubernetes.io/selected-node"))
        if not node:
            return

        path = node.directory / "volumes" / name
        path.mkdir(parents=True, exist_ok=True)
        on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]}
        spec = {
            "storageClassName": claim["spec"]["storageClassName"],
            "accessModes": claim["spec"]["accessModes"],
            "capacity": claim["spec"]["resources"]["requests"],
            "persistentVolumeReclaimPolicy": "Delete",
            "claimRef": {key: metadata[key] for key in ("namespace", "name", "uid")},
            "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        }
        annotations = {"pv.kubernetes.io/provisioned-by": PROVISIONER}
        self.api.create(VOLUMES, {"metadata": {"name": name, "annotations": annotations}, "spec": spec})

    def grow(self, name, claim):
        """Reports the requested size as the capacity. The API server has rejected any smaller request."""
        metadata, requested = claim["metadata"], claim["spec"]["resources"]["requests"]
        if claim["status"]["capacity"] == requested:
            return

        # Either resource may have been deleted meanwhile, so the results are ignored.
        self.api.request("PATCH", f"{VOLUMES}/{name}", {"spec": {"capacity": requested}})
        path = f"/api/v1/namespaces/{metadata['namespace']}/persistentvolumeclaims/{metadata['name']}/status"
        self.api.request("PATCH", path, {"status": {"capacity": requested}})
