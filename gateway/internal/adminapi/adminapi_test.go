package adminapi_test

import (
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

func TestMain(m *testing.M) { gatewaytest.Main(m) }

var check = testkit.NoError

// A workload exchanges its SVID for temporary credentials, which have the rights of its identity.
func TestIdentityBecomesCredentials(t *testing.T) {
	t.Parallel()
	g := gatewaytest.NewEnv(t, "de-2", "ch-1").NewGateway().Start(t)
	g.CreateBucket(t, "photos")
	owner, bucket := g.Client("owner"), new("photos")
	check(t, gatewaytest.Upload(owner, "photos", "private", testkit.RandomBytes(100)))
	check(t, gatewaytest.Upload(owner, "photos", "shared/a", testkit.RandomBytes(100)))
	read := func(c *s3.Client, key string) func() error {
		return func() error { return testkit.ErrOf(gatewaytest.Download(c, "photos--from--acme", key)) }
	}
	setPolicy := func(t *testing.T, statements string) {
		check(t, testkit.ErrOf(owner.PutBucketPolicy(t.Context(), &s3.PutBucketPolicyInput{
			Bucket: bucket,
			Policy: new(`{"Version":"2012-10-17","Statement":[` + statements + `]}`),
		})))
	}

	workload := g.AdminClient("/shop/web")
	given, err := workload.Credentials(t.Context())
	check(t, err)
	if end := g.Nexus.IdentitySource("/shop/web").Expiry(); given.Expiration.After(end) {
		t.Errorf("the credentials end at %s, the SVID at %s", given.Expiration, end)
	}
	session := g.ClientWith(aws.Credentials{
		AccessKeyID:     given.AccessKeyID,
		SecretAccessKey: given.SecretAccessKey,
		SessionToken:    given.SessionToken,
	})
	gatewaytest.WantCode(t, read(session, "shared/a")(), "AccessDenied")
	setPolicy(t, `{"Effect":"Allow","Principal":"arn:aws:iam:::spiffe/`+nodetest.TrustDomain+
		`/shop/*","Action":"s3:GetObject","Resource":"arn:aws:s3:::photos/shared/*"}`)
	check(t, read(session, "shared/a")())
	g.PutSecret("workloads/shop", "spiffeid", "prefix:spiffe://"+nodetest.TrustDomain+"/shop/",
		"tenant", "acme", "right", "read")
	gatewaytest.AwaitCode(t, "", read(session, "private"))
	g.PutSecret("workloads/web", "spiffeid", "exact:spiffe://"+nodetest.TrustDomain+"/shop/web",
		"tenant", "acme", "right", "read", "country", "mistyped")
	gatewaytest.AwaitCode(t, "AccessDenied", read(session, "private"))
	g.PutSecret("sessions", "key", strings.Repeat("0f", 32))
	gatewaytest.AwaitCode(t, "InvalidToken", read(session, "shared/a"))
	gatewaytest.WantCode(t, testkit.ErrOf(workload.Status(t.Context())), "denied")
	gatewaytest.WantCode(t,
		testkit.ErrOf(workload.Remove(t.Context(), objects.RemoveRequest{Name: "de-1", Force: true})), "denied")
}

func TestBucketsAreCreatedAndObjectsLocated(t *testing.T) {
	t.Parallel()
	g := gatewaytest.NewEnv(t, "de-2", "ch-1", "us-1").NewGateway().Start(t)
	operator, workload := g.AdminClient(nodetest.RolePath("operator")), g.AdminClient("/shop/web")
	photos := objects.BucketName{Tenant: "acme", Bucket: "photos"}
	create := func(c *objects.Client, name objects.BucketName, countries string) error {
		return testkit.ErrOf(c.CreateBucket(t.Context(),
			objects.CreateBucketRequest{BucketName: name, Countries: countries}))
	}
	check(t, create(operator, photos, "de,ch"))
	gatewaytest.WantCode(t, create(operator, photos, ""), "conflict")
	gatewaytest.WantCode(t, create(operator, objects.BucketName{Tenant: "acme", Bucket: "small"}, "CH"), "invalid")
	gatewaytest.WantCode(t, create(operator, objects.BucketName{Bucket: "without-tenant"}, ""), "invalid")
	check(t, gatewaytest.Upload(g.Client("writer"), "photos", "cat", testkit.RandomBytes(100)))

	if b, err := operator.Bucket(t.Context(), photos); err != nil || b.Countries != "CH,DE" || b.Class != "STANDARD" ||
		b.Objects != 1 || b.Bytes != 100 {
		t.Errorf("%+v, %v", b, err)
	}
	locate := objects.LocateRequest{BucketName: photos, Key: "cat"}
	if o, err := operator.Locate(t.Context(), locate); err != nil || len(o.Backends) != 3 ||
		o.Backends[0].Country != "CH" {
		t.Errorf("%+v, %v", o, err)
	}

	// A workload gets what its grant allows, and nothing of other tenants.
	gatewaytest.WantCode(t, testkit.ErrOf(workload.ListBuckets(t.Context(), objects.ListBucketsRequest{})), "denied")
	g.PutSecret("workloads/shop", "spiffeid", "prefix:spiffe://"+nodetest.TrustDomain+"/shop/",
		"tenant", "shop", "right", "own", "countries", "DE,CH")
	gatewaytest.AwaitCode(t, "", func() error { return create(workload, objects.BucketName{Bucket: "photos"}, "") })
	gatewaytest.WantCode(t, create(workload, objects.BucketName{Bucket: "abroad"}, "DE,US"), "invalid")
	for _, err := range []error{
		create(workload, objects.BucketName{Tenant: "acme", Bucket: "planted"}, ""),
		create(workload, objects.BucketName{Bucket: "planted--from--acme"}, ""),
		testkit.ErrOf(workload.Bucket(t.Context(), photos)),
		testkit.ErrOf(workload.Locate(t.Context(), locate)),
		testkit.ErrOf(workload.ListBuckets(t.Context(), objects.ListBucketsRequest{Tenant: "acme"})),
		testkit.ErrOf(workload.Verify(t.Context(), objects.VerifyRequest{})),
	} {
		gatewaytest.WantCode(t, err, "denied")
	}
	for client, want := range map[*objects.Client]int{workload: 1, operator: 2} {
		if page, err := client.ListBuckets(t.Context(), objects.ListBucketsRequest{}); err != nil ||
			len(page.Buckets) != want {
			t.Errorf("%+v, %v", page, err)
		}
	}
}
