package deploy

import (
	"os"
	"testing"
)

// The chart runs in a whole Kubernetes, by the commands of docs/kubernetes.md. Pods and Keepers are
// deleted, the release is restarted and grows, a volume is lost, and the release shrinks. Each time at
// most one command of the page is needed, and no acknowledged write is lost. In the end, the plain manifest
// of a release makes another cluster.
func TestDeployKubernetes(t *testing.T) {
	programs := os.Getenv("SPIKE_TEST_KUBERNETES")
	if programs == "" {
		t.Skip("SKIPPED: 'make test-kubernetes' builds what this needs")
	}
	dir := prepare(t)
	images(t, dir)
	for from, to := range map[string]string{programs: "/bin", "../kubernetes": "/kubernetes"} {
		if err := os.CopyFS(dir+to, os.DirFS(from)); err != nil {
			t.Fatal(err)
		}
	}
	inMachine(t, dir, `
kubernetes/up $PWD
export PATH=$PWD/bin:$PATH KUBECONFIG=$PWD/admin.conf
for image in dist/*.image.tar; do ctr -n k8s.io images import $image >/dev/null; done

# Identities of the development authority, disks, and a type of SPIRE.
spikectl dev up --dir $PWD/authority --peers 1 --keepers 1 --base-port 0 --detach
give() { socket=$(spikectl dev identity add --dir $PWD/authority $1 2>/dev/null)
	mkdir -p pods/$2; ln ${socket#unix://} pods/$2/api.sock; }
for i in 0 1 2 3 4; do give spike/nexus/spike-nexus-$i spike-nexus-$i; done
for i in 0 1 2; do give spike/keeper/spike-keeper-$i spike-keeper-$i; done
give spike/bootstrap spike-bootstrap
chmod -R a+rwX authority
setsid kubernetes csi-spiffe $PWD/pods >log/csi 2>&1 </dev/null &
until kubectl get csinode node -o yaml | grep csi.spiffe.io; do sleep 0.2; done
kubectl apply -f kubernetes/node.yaml
disks() { for i; do mkdir -p disks/$i
	sed "s|NUMBER|$i|; s|DIRECTORY|$PWD/disks/$i|" kubernetes/disk.yaml | kubectl apply -f -; done; }
disks 0 1 2 3 4 5
`+commands(t, "kubernetes.md")+`
kubectl="kubectl --namespace spike"
export SPIKE_NEXUS_API_URLS=https://$($kubectl get service spike -o jsonpath={.spec.clusterIP}):8553
export SPIFFE_ENDPOINT_SOCKET=$(spikectl dev identity add --dir $PWD/authority superuser 2>/dev/null)
voters() { until [ "$(spikectl cluster members --format json | grep -c '"voter": true')" = $1 ]; do sleep 1; done
	spikectl status --wait 5m; }
touch written
( set +x; n=0; while [ ! -e enough ]; do n=$((n+1))
	if spikectl secret put load/$n n=$n --timeout 1m >/dev/null 2>&1; then echo load/$n >>written; fi; done ) &
load=$!
voters 3

: a pod
$kubectl delete pod spike-nexus-0; voters 3
: all Keepers
$kubectl delete pod --selector app.kubernetes.io/component=keeper; spikectl keeper verify --wait 3m
: a restart
$kubectl rollout restart statefulset/spike-nexus; $kubectl rollout status statefulset/spike-nexus --timeout 5m; voters 3
: growth
helm upgrade spike deploy/helm/spike-ha --namespace spike --reuse-values --set nexus.replicas=5 --wait --timeout 10m
voters 5
: a lost volume
$kubectl delete pvc data-spike-nexus-1 --wait=false; $kubectl delete pod spike-nexus-1
spikectl cluster remove spike-nexus-1 --yes; voters 5
: less
for i in 4 3; do spikectl cluster remove spike-nexus-$i --yes; done
helm upgrade spike deploy/helm/spike-ha --namespace spike --reuse-values --set nexus.replicas=3 --wait --timeout 10m
voters 3

touch enough; wait $load
spikectl secret list load/ | sort >found; sort written | comm -23 - found >lost
test "$(wc -l <written)" -gt 20; test ! -s lost

: the manifest of a release, without Helm
helm uninstall spike --namespace spike --wait --timeout 5m
$kubectl delete pvc --all
disks 6 7 8
kubectl apply --namespace spike -f dist/spike-ha_*_kubernetes.yaml
export SPIKE_NEXUS_API_URLS=https://$($kubectl get service spike -o jsonpath={.spec.clusterIP}):8553
until spikectl cluster members; do sleep 1; done
voters 3
spikectl secret put a b=c
`)
}
